"""Installs the real JobSet, whose controller runs as a process beside the API server."""

from __future__ import annotations

import base64
import json
from pathlib import Path
from typing import Any

import yaml

from dev.cluster.paths import current_paths
from dev.cluster.versions import JOBSET
from dev.ports import allocate_port
from support.harness.agent_server import make_certificates

NAME_LABEL = "jobset.sigs.k8s.io/jobset-name"


def configure_jobset(folder: Path) -> tuple[list[dict[str, Any]], list[str]]:
    """Write the controller's configuration into an empty folder. JobSet must have been built.

    Returns:
        The CRD and the webhooks, as JobSet's release installs them, and the controller's command without a kubeconfig.
    """
    program = current_paths().tool(JOBSET.name, JOBSET.version)
    certificates, port = make_certificates(folder), allocate_port()
    for name in ("tls.crt", "tls.key"):
        (folder / name).symlink_to(certificates.chain)
    crds, webhooks = (program.parent / name for name in JOBSET.files)
    objects = [yaml.safe_load(file.read_text()) for file in crds.iterdir()]
    for configuration in yaml.safe_load_all((webhooks / "manifests.yaml").read_text()):
        for webhook in configuration["webhooks"]:
            path = webhook["clientConfig"]["service"]["path"]
            ca = base64.b64encode(certificates.ca.encode()).decode()
            webhook["clientConfig"] = {"url": f"https://127.0.0.1:{port}{path}", "caBundle": ca}
            if path.endswith("-pod"):
                webhook["objectSelector"] = {"matchExpressions": [{"key": NAME_LABEL, "operator": "Exists"}]}
        objects.append(configuration)
    config = {
        "apiVersion": "config.jobset.x-k8s.io/v1alpha1",
        "kind": "Configuration",
        "internalCertManagement": {"enable": False},
        "webhook": {"host": "127.0.0.1", "port": port, "certDir": str(folder)},
    }
    (folder / "config.json").write_text(json.dumps(config))
    flags = ("--leader-elect=false", "--metrics-bind-address=0", "--health-probe-bind-address=0")
    return objects, [str(program), f"--config={folder / 'config.json'}", "--zap-log-level=info", *flags]
