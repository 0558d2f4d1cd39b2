// Requests to the dashboard's server.

import { formatTime } from "./format.js";

const TOKEN_KEY = "disttrain-token";
const STALE_MILLISECONDS = 8000;
let linkToken = null; // The token of the link that opened this tab, until the server refuses it.

/** Remove the token from the address, so that the address can be shared and bookmarked. */
export function takeToken() {
  const [path, query] = location.hash.split("?");
  linkToken = new URLSearchParams(query).get("token") ?? linkToken;
  if (query) history.replaceState(null, "", path);
}

/** Call `action` with the storage of this origin, in which other tabs and reloads find the token. */
function useStorage(action) {
  try {
    return action(localStorage);
  } catch {
    return null; // The browser has storage turned off, so the token lasts until a reload.
  }
}

/** Return the JSON at a path. Throw an error that has the server's `status` and `hint` if the request fails. */
export async function get(path, query, signal) {
  const token = linkToken ?? useStorage((storage) => storage.getItem(TOKEN_KEY));
  let response;
  try {
    const headers = { Authorization: `Bearer ${token}` };
    response = await fetch(`/api/${path}?${new URLSearchParams(query)}`, { headers, signal });
  } catch {
    throw new Error("the dashboard has stopped, so this page is out of date; run `disttrain dashboard` again");
  }
  // Only a token that works is stored, so the link of an earlier start cannot replace that of the latest one.
  if (response.status !== 401) {
    useStorage((storage) => storage.setItem(TOKEN_KEY, token));
  } else if (token !== null && token === linkToken) {
    linkToken = null;
    return get(path, query, signal);
  }
  const body = await response.json();
  if (!response.ok) throw Object.assign(new Error(body.error), { status: response.status, hint: body.hint });
  return body;
}

/** Return the result of a request. If it takes long, call `onStale` with an error, and keep waiting. */
export async function watchDelay(request, onStale) {
  const since = formatTime(Date.now() / 1000);
  const message = `this page is out of date: the dashboard or the API server has not answered since ${since}`;
  const timer = setTimeout(() => onStale(new Error(message)), STALE_MILLISECONDS);
  try {
    return await request;
  } finally {
    clearTimeout(timer);
  }
}

/** Call `update` until `signal` aborts, with a pause between calls. A hidden tab makes no requests. */
export async function poll(milliseconds, signal, update, onError) {
  for (let isFirst = true; !signal.aborted; isFirst = false) {
    try {
      if (isFirst || !document.hidden) await update();
    } catch (error) {
      if (!signal.aborted) onError(error);
    }
    await new Promise((resolve) => setTimeout(resolve, milliseconds));
  }
}
