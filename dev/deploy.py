"""Build the images for the cluster of the current context, push them and install the chart (`make deploy`).

An image's tag contains a digest of its sources, so that repeating the command after a change replaces the pods.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import shutil
import sys
from collections.abc import Sequence

from dev import install, release
from dev.cluster import cli, toolchain
from dev.cluster.command import ClusterError, run, succeeds
from dev.cluster.images import build, inputs
from dev.cluster.paths import REPOSITORY, current_paths
from dev.cluster.progress import print_line, step
from dev.cluster.versions import USER_TOOLS

_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}


def choose_platforms(architectures: Sequence[str], machine: str, *, docker: bool) -> str:
    """Return the platforms to build for, such as `linux/amd64,linux/arm64`.

    Args:
        architectures: The architecture of each node.
        machine: The result of `platform.machine()`.
        docker: Whether Docker builds the images. Our buildah builds have only a native base image.

    Raises:
        ClusterError: There is no architecture, or one that cannot be built here.
    """
    wanted = sorted({_ARCHITECTURES.get(name, name) for name in architectures})
    if not wanted:
        raise ClusterError("the cluster has no Linux nodes, so its architecture is unknown. Set ARCH=amd64 or arm64.")
    if unknown := [name for name in wanted if name not in _ARCHITECTURES.values()]:
        raise ClusterError(f"the images cannot be built for {unknown[0]}. Set ARCH to amd64, arm64 or amd64,arm64.")
    if not docker and wanted != [_ARCHITECTURES.get(machine, machine)]:
        raise ClusterError(
            f"building for {' and '.join(wanted)} on this {machine} machine needs Docker, but `docker info` fails. "
            "Start Docker, or use a machine with the nodes' architecture."
        )
    return ",".join(f"linux/{name}" for name in wanted)


def publish_image(target: str, registry: str, platforms: str, *, docker: bool) -> str:
    """Build and push the image of a Dockerfile target, and return its tag."""
    paths = current_paths()
    env = dict(os.environ)
    if target == "trainer":  # Development images default to a torch that cannot use GPUs.
        env["TORCH_VARIANT"] = env.get("TORCH_VARIANT") or "cuda"
    digest = inputs.digest(REPOSITORY, target, build.arguments(env) | {"platforms": platforms})
    tag = f"{release.check_versions(release.read_versions(REPOSITORY))}-{digest[:12]}"
    name = f"{registry}/{target}:{tag}"
    if docker:
        build.build(paths, env, docker=True, targets=[target], platforms=platforms)
        run(["docker", "tag", build.image_name(target), name])
        push = ["docker", "push", name]
    else:
        cli.build_with_buildah(paths, env, [target])
        push = [*build.Buildah(paths).argv, "push", build.image_name(target), f"docker://{name}"]
    with step(f"pushing {name}"):
        try:
            run(push)
        except ClusterError as error:
            login = f"{push[0]} login {registry.partition('/')[0]}"
            raise ClusterError(f"{error}\nRun `{login}`, and check that {registry}/{target} exists.") from None
    return tag


def deploy(options: argparse.Namespace) -> None:
    """Install or upgrade the release. What can be checked is checked before the first build."""
    release.check_registry(options.registry)
    paths = current_paths()
    os.environ["PATH"] += f"{os.pathsep}{paths.bin}"
    toolchain.find_or_ensure(paths, [tool for tool in USER_TOOLS if not shutil.which(tool.name)])
    # The user may switch to another context during the build.
    context = run(["kubectl", "config", "current-context"]).strip()
    query = "--output=jsonpath={.items[*].status.nodeInfo.architecture}"
    found = run(["kubectl", "get", "nodes", "--selector=kubernetes.io/os=linux", query])
    docker = succeeds(["docker", "info"])
    if not docker and (platform.system() != "Linux" or os.geteuid() != 0):
        raise ClusterError("`docker info` fails. Start Docker, or run this as root on Linux to build with buildah.")
    platforms = choose_platforms((options.arch or found).replace(",", " ").split(), platform.machine(), docker=docker)
    print_line(f"installing into namespace {options.namespace} of context {context} ({platforms})")

    target = [options.release, f"--namespace={options.namespace}", f"--kube-context={context}"]
    previous = json.loads(run(["helm", "get", "values", *target, "--output=json"], check=False) or "{}") or {}
    # The chart would otherwise assume a trainer image with the operator's tag. The user's files take precedence.
    defaults = json.dumps({"defaultImage": previous.get("defaultImage") or "none"})
    helm = ["helm", "upgrade", "--install", *target, str(REPOSITORY / release.CHART), "--create-namespace"]
    helm += ["--reset-then-reuse-values", *(f"--values={file}" for file in ("-", *options.values))]
    with step("checking the chart's values"):
        run([*helm, "--dry-run=server", f"--set-string=image.repository={options.registry}/operator"], stdin=defaults)

    tag = publish_image("operator", options.registry, platforms, docker=docker)
    helm.append(f"--set-string=image.repository={options.registry}/operator,image.tag={tag},image.digest=")
    if options.trainer:
        tag = publish_image("trainer", options.registry, platforms, docker=docker)
        helm.append(f"--set-string=defaultImage={options.registry}/trainer:{tag}")
    with step("installing the chart and waiting for the operator"):
        try:
            run([*helm, "--wait"], stdin=defaults)
        except ClusterError as error:
            raise ClusterError(
                f"{error}\nSee `kubectl get events -n {options.namespace}`. If the nodes may not pull the image, set "
                "imagePullSecrets and runtimeImage.pullSecrets in a VALUES file."
            ) from None
    print_line("disttrain is installed. To check the cluster: .venv/bin/disttrain doctor")


def main() -> None:
    """Run the command, and print expected errors without a traceback."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--registry", required=True, help="such as registry.example.com/disttrain")
    parser.add_argument("--values", nargs="*", default=[], help="files with chart values")
    parser.add_argument("--trainer", action="store_true", help="also build the trainer image, and make it the default")
    parser.add_argument("--arch", default="", help="amd64, arm64 or amd64,arm64; defaults to those of the nodes")
    parser.add_argument("--namespace", default=install.NAMESPACE)
    parser.add_argument("--release", default=install.RELEASE)
    try:
        deploy(parser.parse_args())
    except (release.ReleaseError, ClusterError) as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()
