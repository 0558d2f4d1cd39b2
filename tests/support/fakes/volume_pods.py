"""Gives the fake API server claims that are directories, and runs the commands of their pods as local processes.

The SDK's WebSocket transport and the program of the short-lived pod are real. Only the container is not.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from websocket import ABNF, WebSocketException, frame_buffer

import disttrain_contract
from disttrain.sdk.volume.manifest import COMPONENT, DEADLINE_FILE, IMAGE_LIBRARY
from support.apiserver_errors import Raw
from support.fakes.api import FakeApi

Filter = Callable[[bytes, int], bytes | None]
"""Gets a piece of a stream and the bytes before it on this connection. Returning None drops the connection."""


class VolumePods:
    """The kubelet and the storage of a fake cluster in which the chart is installed.

    Attributes:
        created: The manifests of all short-lived pods.
        status: The status that new pods get.
        to_pod: Sees the standard input of the commands.
        from_pod: Sees their standard output.
    """

    def __init__(self, api: FakeApi, root: Path) -> None:
        self.api, self._root = api, root
        self.created: list[Raw] = []
        self.status: Raw = {"phase": "Running"}
        self.to_pod: Filter = lambda data, before: data
        self.from_pod: Filter = lambda data, before: data
        api.on_create, api.execs.run = self._start_pod, self._run
        metadata = {"name": "disttrain-client", "namespace": "kube-public"}
        api.put("configmaps", {"metadata": metadata, "data": {"image": "operator:1", "pullSecrets": "registry"}})

    def add_claim(self, name: str, mode: str = "ReadWriteMany") -> Path:
        """Create a bound claim, and return its directory."""
        spec = {"accessModes": [mode], "volumeName": f"pv-{name}"}
        self.api.put("persistentvolumeclaims", {"metadata": {"name": name}, "spec": spec})
        (self._root / name).mkdir(parents=True, exist_ok=True)
        return self._root / name

    def list_remaining(self) -> list[str]:
        """Return the short-lived pods that still exist."""
        objects = list(self.api.objects.items())
        return [name for (_, _, name), raw in objects if COMPONENT in (raw["metadata"].get("labels") or {}).values()]

    def _start_pod(self, kind: str, raw: Raw) -> None:
        if kind == "pods":
            self.created.append(raw)
            node = {"nodeName": "node-1"} if self.status["phase"] == "Running" else {}
            self.api.put(kind, raw | {"spec": raw["spec"] | node, "status": self.status})

    def _run(self, pod: str, command: Sequence[str], connection: socket.socket) -> None:
        spec = self.api.objects["pods", "ml", pod]["spec"]
        directory = self._root / spec["volumes"][0].get("persistentVolumeClaim", {}).get("claimName", pod)
        container = spec["containers"][0]
        env = {variable["name"]: variable.get("value", "") for variable in container.get("env", ())}
        for source in container.get("envFrom", ()):
            env |= self.api.objects["secrets", "ml", source["secretRef"]["name"]]["stringData"]
        directory.mkdir(parents=True, exist_ok=True)
        replacements = {"/checkpoints": str(directory), DEADLINE_FILE: str(self._root / f"{pod}.deadline")}
        replacements[IMAGE_LIBRARY] = str(Path(disttrain_contract.__file__).parents[1])
        arguments = [sys.executable, *(replacements.get(word, word) for word in command[1:])]
        with subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=env) as process:
            forwarder = threading.Thread(target=self._forward_input, args=(connection, process), daemon=True)
            forwarder.start()
            try:
                self._forward_output(process, connection)
            finally:
                with suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)
                process.kill()
                forwarder.join()

    def _forward_output(self, process: subprocess.Popen[bytes], connection: socket.socket) -> None:
        assert process.stdout is not None
        _send(connection, b"\x01")  # As the kubelet does.
        count = 0
        while data := os.read(process.stdout.fileno(), 32 * 1024):
            if (passed := self.from_pod(data, count)) is None:
                return
            _send(connection, b"\x01" + passed)
            count += len(data)
        _send(connection, b"\x03" + json.dumps({"status": "Success"}).encode())

    def _forward_input(self, connection: socket.socket, process: subprocess.Popen[bytes]) -> None:
        def receive(size: int) -> bytes:
            if not (data := connection.recv(size)):
                raise ConnectionResetError
            return data

        assert process.stdin is not None
        frames, count = frame_buffer(receive, True), 0
        with suppress(OSError, WebSocketException), process.stdin:
            while (passed := self.to_pod(frames.recv_frame().data[1:], count)) is not None:
                process.stdin.write(passed)
                process.stdin.flush()
                count += len(passed)


def _send(connection: socket.socket, payload: bytes) -> None:
    connection.sendall(ABNF(1, 0, 0, 0, ABNF.OPCODE_BINARY, 0, payload).format())
