#!/usr/bin/env bash
# Versions: kube-apiserver 1.34.3 and etcd 3.4.16, the newest builds of each on conda-forge (linux-64).
#
# Behavior: the API server starts, reports that it is ready and serves lists, but a watch without a resourceVersion
# receives only an ERROR event. The WatchList feature is on by default and turns such a watch into a streaming list,
# which this etcd cannot support. With --feature-gates=WatchList=false the same watch works.
#
# Output seen:
#   WatchList=true: ERROR Timeout: Too large resource version: 66, current: 34   (the numbers vary)
#   WatchList=false: ADDED default
#
# Needs micromamba, openssl, curl and python3. It uses the loopback ports 23790, 23800 and 26443.
set -euo pipefail
work=$(mktemp -d)
pids=()
trap 'kill -KILL "${pids[@]}" 2> /dev/null || true; rm -rf "$work"' EXIT
cd "$work"
MAMBA_ROOT_PREFIX=$work/mamba micromamba create -q -y -p "$work/env" -c conda-forge kubernetes-server=1.34.3 etcd=3.4.16 > /dev/null
openssl genrsa -out accounts.key 2048 2> /dev/null
echo 'token,admin,admin,system:masters' > tokens

env/bin/etcd --data-dir data --listen-client-urls http://127.0.0.1:23790 --advertise-client-urls http://127.0.0.1:23790 \
  --listen-peer-urls http://127.0.0.1:23800 > etcd.log 2>&1 &
pids+=($!)
disown

get() { curl -sk --max-time 10 -H 'Authorization: Bearer token' "https://127.0.0.1:26443$1"; }

watch_namespaces() {
  env/bin/kube-apiserver --etcd-servers http://127.0.0.1:23790 --bind-address 127.0.0.1 --secure-port 26443 \
    --advertise-address 192.0.2.1 --endpoint-reconciler-type none --cert-dir certificates --token-auth-file tokens \
    --service-account-issuer https://localhost --service-account-key-file accounts.key \
    --service-account-signing-key-file accounts.key "$@" > apiserver.log 2>&1 &
  local server=$!
  for _ in $(seq 120); do
    [ "$(get /readyz)" = ok ] && get /api/v1/namespaces | grep -q '"name": "default"' && break
    sleep 0.5
  done
  get '/api/v1/namespaces?watch=true&timeoutSeconds=2&fieldSelector=metadata.name=default' | python3 -c '
import json, sys
event = json.loads(sys.stdin.readlines()[0])
print(event["type"], event["object"].get("message") or event["object"]["metadata"]["name"])' || true
  kill -KILL $server
  wait $server 2> /dev/null || true
}

default=$(watch_namespaces)
disabled=$(watch_namespaces --feature-gates=WatchList=false)
printf 'WatchList=true: %s\nWatchList=false: %s\n' "$default" "$disabled"
[[ $default == "ERROR Timeout: Too large resource version"* && $disabled == "ADDED default" ]]
