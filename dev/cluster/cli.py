"""Start, inspect and stop the development cluster, and build and load its images."""

from __future__ import annotations

import os
import shlex
import shutil
import sys
from collections.abc import Mapping, Sequence
from typing import Annotated, assert_never

import typer

from dev.cluster import external, kind, kwok, local, mounts, network, prebuilt, prerequisites, toolchain
from dev.cluster.addresses import NodeNet, node_number
from dev.cluster.command import ClusterError, succeeds
from dev.cluster.images import build
from dev.cluster.images.load import load_built
from dev.cluster.paths import Paths, current_paths
from dev.cluster.progress import print_line, step
from dev.cluster.provider import NO_CONTAINERS_EXIT_CODE, HostState, Provider, ProviderChoice, choose_provider
from dev.cluster.versions import USER_TOOLS, VERSION_VARIABLE, choose_version

app = typer.Typer(no_args_is_help=True, add_completion=False, pretty_exceptions_enable=False, help=__doc__)


def select_provider(paths: Paths) -> ProviderChoice:
    """Inspect this machine and choose the kind of cluster."""
    host = HostState(
        kubeconfig=os.environ.get("KUBECONFIG", ""),
        managed_kubeconfigs=(paths.kubeconfig, kind.kubeconfig(paths)),
        docker_engine=succeeds(["docker", "info"]),
        kind=shutil.which("kind") is not None,
        local_started=local.was_started(paths),
        override=os.environ.get("DISTTRAIN_CLUSTER", ""),
    )
    return choose_provider(host)


def _announce_provider(paths: Paths) -> Provider:
    choice = select_provider(paths)
    print_line(f"cluster: {choice.provider} ({choice.reason})")
    return choice.provider


def find_obstacle(paths: Paths) -> str:
    """Return why the selected cluster could not start containers, or an empty string."""
    if select_provider(paths).provider is Provider.LOCAL:
        try:
            prerequisites.check_machine(paths)
            prerequisites.check_containers(paths)
        except ClusterError as error:
            return str(error)
    return ""


@app.command()
def check() -> None:
    """Print why containers cannot start on this machine and exit with 77, or exit with 0 if they can."""
    if obstacle := find_obstacle(current_paths()):
        print_line(obstacle)
        raise typer.Exit(NO_CONTAINERS_EXIT_CODE)


@app.command()
def up(
    nodes: Annotated[int, typer.Option(min=1, max=9, help="The minimum number of nodes.")] = 1,
    control_plane_only: Annotated[bool, typer.Option("--control-plane-only", help="Start no nodes.")] = False,
) -> None:
    """Start or repair the cluster, installing missing tools first."""
    paths = current_paths()
    match _announce_provider(paths):
        case Provider.EXTERNAL:
            toolchain.find_or_ensure(paths, USER_TOOLS)
            print_line("\n".join(external.describe(paths)))
        case Provider.KIND:
            toolchain.find_or_ensure(paths, USER_TOOLS)
            kind.up(paths, nodes, os.environ.get(kind.IMAGE_VARIABLE, ""))
        case Provider.LOCAL:
            _local_up(paths, nodes, control_plane_only)
        case _ as never:
            assert_never(never)


def _local_up(paths: Paths, nodes: int, control_plane_only: bool) -> None:
    prerequisites.check_machine(paths)
    if not control_plane_only:
        prerequisites.check_containers(paths)
    with local.locked(paths):
        local.claim_machine(paths)
        version = _choose_version(paths)
        prerequisites.ensure_packages([*prerequisites.NODE, *prerequisites.IMAGES], os.environ)
        prerequisites.check_disk(paths, toolchain.list_missing_cluster_tools(paths, version), os.environ)
        toolchain.ensure_cluster_tools(paths, version)
        local.up(paths, nodes, version, control_plane_only=control_plane_only)
        if not control_plane_only:
            with local.locked(paths, "images"):
                load_built(paths, local.node_names(paths), must_exist=False)
    print_line(f"To use it: eval $({sys.executable} -m dev.cluster env)")


def _choose_version(paths: Paths) -> str:
    requested = os.environ.get(VERSION_VARIABLE, "")
    return choose_version(requested, local.read_version(paths), prebuilt_supported=prebuilt.is_supported())


@app.command()
def down() -> None:
    """Stop the cluster and delete its state. Tools and images are kept."""
    paths = current_paths()
    match _announce_provider(paths):
        case Provider.EXTERNAL:
            print_line("this is an external cluster, so nothing is stopped")
        case Provider.KIND:
            kind.down(paths)
        case Provider.LOCAL:
            _local_down(paths)
        case _ as never:
            assert_never(never)


def _local_down(paths: Paths) -> None:
    owner = network.owner()
    if not paths.cluster.exists() and (owner not in (None, str(paths.root)) or not network.list_namespaces()):
        print_line("no cluster is running" + (f" from this cache, but one from {owner} exists" if owner else ""))
        return
    prerequisites.check_machine(paths)
    with local.locked(paths):
        local.down(paths)


@app.command()
def status() -> None:
    """Show the cluster's processes and nodes."""
    paths = current_paths()
    match _announce_provider(paths):
        case Provider.EXTERNAL:
            print_line("\n".join(external.describe(paths)))
        case Provider.KIND:
            print_line("\n".join(kind.status(paths)))
        case Provider.LOCAL:
            print_line("\n".join(local.status(paths)))
        case _ as never:
            assert_never(never)


@app.command("image-build")
def image_build(
    targets: Annotated[list[str] | None, typer.Argument(help="Defaults to operator and trainer.")] = None,
) -> None:
    """Build the images whose inputs have changed."""
    paths = current_paths()
    targets = targets or list(build.TARGETS)
    known = build.ALL_TARGETS
    if unknown := [target for target in targets if target not in known]:
        raise ClusterError(f"there is no image {unknown[0]}. Choose from {', '.join(known)}.")
    is_local = select_provider(paths).provider is Provider.LOCAL
    if not is_local and succeeds(["docker", "info"]):
        build.build(paths, os.environ, docker=True, targets=targets)
    else:
        build_with_buildah(paths, os.environ, targets, for_local_cluster=is_local)


def build_with_buildah(
    paths: Paths, env: Mapping[str, str], targets: Sequence[str], *, for_local_cluster: bool = False
) -> None:
    """Check the machine, install buildah if it is missing, and build the images."""
    prerequisites.check_machine(paths)
    prerequisites.ensure_packages(prerequisites.IMAGES, os.environ)
    with local.locked(paths, "images"):
        prerequisites.check_disk(paths, (), env)
        build.build(paths, env, docker=False, targets=targets, for_local_cluster=for_local_cluster)


@app.command("image-load")
def image_load() -> None:
    """Load the built images into every node."""
    paths = current_paths()
    match _announce_provider(paths):
        case Provider.EXTERNAL:
            builder = ["docker"] if succeeds(["docker", "info"]) else build.Buildah(paths).argv
            registry = os.environ.get(external.REGISTRY, "")
            if not registry:
                raise ClusterError(external.push_instructions(builder))
            print_line(external.push_instructions(builder, registry))
        case Provider.KIND:
            kind.load()
        case Provider.LOCAL:
            nodes = local.node_names(paths)
            if not nodes:
                raise ClusterError("no node is running: start the cluster with `python -m dev.cluster up`")
            with local.locked(paths), local.locked(paths, "images"):
                load_built(paths, nodes, must_exist=True)
        case _ as never:
            assert_never(never)


@app.command()
def env() -> None:
    """Print the shell variables that select this cluster: `eval $(python -m dev.cluster env)`."""
    paths = current_paths()
    match provider := select_provider(paths).provider:
        case Provider.EXTERNAL:
            kubeconfig = os.environ["KUBECONFIG"]
        case Provider.KIND:
            kubeconfig = str(kind.kubeconfig(paths))
        case Provider.LOCAL:
            kubeconfig = str(paths.kubeconfig)
        case _ as never:
            assert_never(never)
    print_line(f"export KUBECONFIG={shlex.quote(kubeconfig)}")
    for target in build.ALL_TARGETS:
        print_line(f"export {build.variable(target)}={shlex.quote(_resolve_image(provider, target))}")
    print_line(f"export PATH={shlex.quote(str(paths.bin))}:$PATH")


def _resolve_image(provider: Provider, target: str) -> str:
    """Return the image's name in the cluster, or an empty string for an external cluster without a registry."""
    if provider is not Provider.EXTERNAL:
        return build.image_name(target)
    registry = os.environ.get(external.REGISTRY, "")
    return build.get_registry_name(registry, target) if registry else ""


@app.command()
def tools() -> None:
    """Install or find kubectl and helm, and for the local cluster also its servers."""
    paths = current_paths()
    with local.locked(paths):
        if _announce_provider(paths) is Provider.LOCAL:
            toolchain.ensure_cluster_tools(paths, _choose_version(paths))
        else:
            toolchain.find_or_ensure(paths, USER_TOOLS)
    for link in sorted(paths.bin.iterdir()):
        print_line(f"{link.name:26} {link.resolve()}")


@app.command("kwok-up")
def kwok_up(nodes: Annotated[int, typer.Option(min=1, max=200, help="Fake nodes, for 500 pods each.")] = 10) -> None:
    """Add fake nodes for scale tests."""
    with local.locked(paths := current_paths()):
        kwok.up(paths, nodes)


@app.command("kwok-down")
def kwok_down() -> None:
    """Remove the fake nodes and their pods."""
    with local.locked(paths := current_paths()):
        kwok.down(paths)


@app.command()
def partition(node: str) -> None:
    """Disconnect a node from the rest of the cluster."""
    network.partition(_get_node(node))
    print_line(f"{node} is disconnected; `python -m dev.cluster heal {node}` reconnects it")


@app.command()
def heal(node: str) -> None:
    """Reconnect a partitioned node."""
    network.heal(_get_node(node))
    print_line(f"{node} is connected")


@app.command("remove-node")
def remove_node(node: str) -> None:
    """Remove one node. `up --nodes N` adds it again."""
    with local.locked(paths := current_paths()):
        local.remove_node(paths, _get_node(node))


def _get_node(node: str) -> NodeNet:
    names = local.node_names(current_paths())
    if node not in names:
        raise ClusterError(f"there is no node {node}: {', '.join(names) or 'no cluster is running'}")
    return NodeNet(node_number(node))


@app.command()
def clean(
    tools: Annotated[bool, typer.Option("--tools", help="Also remove the downloaded and compiled tools.")] = False,
) -> None:
    """Stop the local cluster and remove its images. An external cluster is not affected."""
    paths = current_paths()
    _local_down(paths)
    with local.locked(paths), local.locked(paths, "images"), step("removing images") as current:
        folders = [paths.images, paths.stores, *([paths.root] if tools else [])]
        for folder in folders:
            if folder.exists():
                mounts.unmount_all(folder)
                shutil.rmtree(folder)
        current.note = "" if tools else f"tools are kept in {paths.root} (`clean --tools` removes them)"


def main() -> None:
    """Run a command, and print expected errors without a traceback."""
    try:
        app()
    except (ClusterError, ValueError, ConnectionError) as error:
        sys.stderr.write(f"error: {error}\n")
        raise SystemExit(2) from None
