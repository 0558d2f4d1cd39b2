"""Runs the real reconciler on a fake API server, with simulated kubelets, agents and ranks.

Time is simulated. Each `round` delivers watch events, reconciles, and advances the pods and the clock by one second.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta

from disttrain_contract.agent_protocol import AgentState, Assignment, Report
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Checkpoint, Failure, Progress, Restore
from disttrain_contract.truncation import encode_within
from disttrain_operator.agent_server.hub import AgentStatus
from disttrain_operator.core.lifecycle.finish import is_finished
from disttrain_operator.core.model import Status
from disttrain_operator.kube.cache import Cache
from disttrain_operator.kube.errors import ClusterError
from disttrain_operator.kube.kinds import JOBS, PODS, Raw
from disttrain_operator.manifests import status
from disttrain_operator.manifests.pod import AgentEndpoint
from disttrain_operator.reconciler import NotLeader, Reconciler
from disttrain_operator.resources.apply import Applier
from disttrain_operator.resources.lookups import Lookups
from disttrain_operator.resources.recorder import Recorder
from disttrain_operator.telemetry.metrics import Metrics
from support.fakes.kube import Crash, FakeKube, apply_watch_event
from support.raw_objects import NOW, make_raw_job

KEY = ("team", "mnist")
STEPS, SAVE_EVERY = 12, 4


@dataclass
class AgentModel:
    """The state of one simulated agent and its single rank."""

    index: int
    rank: int | None = None
    """The group rank in the joined incarnation."""
    size: int = 0
    """The size of that group."""
    joined: int = 0
    seen: int = 0
    state: AgentState = AgentState.IDLE
    connected: bool = False
    failure: Failure | None = None
    assignment: Assignment | None = None
    node_down: bool = False
    """Whether the node is down, so that neither the agent nor the kubelet responds."""


@dataclass
class TrainingModel:
    """The training state that the ranks share. `history` has the incarnation and number of each step."""

    step: int = 0
    incarnation: int = 0
    saved: Checkpoint | None = None
    started_from: int = 0
    history: list[tuple[int, int]] = field(default_factory=list)


class ClusterSimulator:
    """One job in a simulated cluster. `faults[step]` is called once, when training reaches that step."""

    def __init__(
        self,
        workers: int = 3,
        faults: dict[int, Callable[[ClusterSimulator], None]] | None = None,
        steps: int = STEPS,
        **spec: object,
    ) -> None:
        self.kube, self.now, self.steps = FakeKube(), NOW, steps
        self.agents: dict[str, AgentModel] = {}
        self.training = TrainingModel()
        self.faults = dict(faults or {})
        self.stalled_watch_rounds = 0
        self.crashes = 0
        self.leading = True
        volume = {"volume": {"size": "1Gi"}}
        self.kube.put(JOBS, make_raw_job(uid="job-uid", workers=workers, checkpoint=volume, **spec))
        self.start_operator()

    # The operator
    def start_operator(self) -> None:
        """Replace the operator with a new process that knows only what it lists."""
        self.cache, self.metrics, self.leader_since = Cache(), Metrics(), self.now
        self.kube.watch_events.clear()
        for (plural, _, _), found in self.kube.objects.items():
            if plural in (JOBS.plural, PODS.plural):
                apply_watch_event(self.cache, "ADDED", found)
        for agent in self.agents.values():
            agent.connected = False
        lookups = Lookups(self.kube)
        self.reconciler = Reconciler(
            api=self.kube,
            cache=self.cache,
            lookups=lookups,
            recorder=Recorder(self.kube, "operator-0"),
            metrics=self.metrics,
            applier=Applier(self.kube, self.cache, lookups, self.assign, lambda: AgentEndpoint(url="ws://operator:1")),
            get_agent_status=self.get_agent_status,
            leading_seconds=lambda: (self.now - self.leader_since).total_seconds(),
            accepting_seconds=lambda: (self.now - self.leader_since).total_seconds(),
            is_leader=lambda: self.leading,
            now=lambda: self.now,
        )

    def get_agent_status(self, uid: str) -> AgentStatus:
        agent = self.agents.get(uid)
        if agent is None or not agent.connected:
            return AgentStatus()
        return AgentStatus(
            report=self.report(agent), report_age=0.0, connected=True, last_seen_age=0.0, known_seconds=60.0
        )

    def assign(self, uid: str, assignment: Assignment) -> bool:
        agent = self.agents.get(uid)
        if agent is None or not agent.connected:
            return False
        agent.assignment = assignment
        return True

    async def round(self) -> None:
        """Deliver the watch events, reconcile, and advance the simulation by one second."""
        if self.stalled_watch_rounds:
            self.stalled_watch_rounds -= 1
        else:
            self.kube.deliver(self.cache)
        try:
            for _ in range(6):
                if await self.reconciler.reconcile(KEY) != 0.0:
                    break
        except (ClusterError, NotLeader):
            pass  # The work queue would retry.
        except Crash:
            self.crashes += 1
            self.start_operator()
        self.advance()
        self.now += timedelta(seconds=1)

    async def until(self, done: Callable[[ClusterSimulator], bool], rounds: int = 300) -> None:
        for _ in range(rounds):
            if done(self):
                return
            await self.round()
        raise AssertionError(f"still {self.status.state} in incarnation {self.status.incarnation}: {self.agents}")

    @property
    def status(self) -> Status:
        found = self.kube.named(JOBS).get("mnist", {})
        return status.from_wire(found.get("status"))

    @property
    def finished(self) -> bool:
        return is_finished(self.status)

    # Kubelets and agents
    def advance(self) -> None:
        for name, pod in self.kube.named(PODS).items():
            self._kubelet(name, pod)
        self.agents = {p["metadata"]["uid"]: a for p in self.kube.named(PODS).values() if (a := self._agent_of(p))}
        for agent in self.agents.values():
            self._apply_assignment(agent)
        self._train()

    def _kubelet(self, name: str, pod: Raw) -> None:
        uid = pod["metadata"]["uid"]
        if uid in self.agents and self.agents[uid].node_down:
            return
        if "deletionTimestamp" in pod["metadata"]:
            self.kube.remove(PODS, "team", name)
        elif pod["status"]["phase"] == "Pending":
            index = int(name.rsplit("-", 1)[1])
            self.agents[uid] = AgentModel(index)
            running = {"phase": "Running", "podIP": f"198.18.0.{index + 1}"}
            self.kube.change(PODS, "team", name, lambda found: found.update(status=running))

    def _agent_of(self, pod: Raw) -> AgentModel | None:
        agent = self.agents.get(pod["metadata"]["uid"])
        return agent if agent is not None and pod["status"]["phase"] == "Running" else None

    def _apply_assignment(self, agent: AgentModel) -> None:
        agent.connected = not agent.node_down
        if agent.node_down:
            return
        assignment = agent.assignment
        if assignment is None or assignment.incarnation < agent.seen:
            return
        agent.seen = assignment.incarnation
        if assignment.stop is not None:
            agent.state = AgentState.STOPPED
            self.end(agent, 143)
        elif assignment.incarnation > agent.joined:
            agent.state, agent.failure, agent.rank = AgentState.IDLE, None, None
            if assignment.membership is not None:
                agent.joined, agent.state = assignment.incarnation, AgentState.RUNNING
                agent.rank, agent.size = assignment.group_rank, assignment.membership.workers

    def report(self, agent: AgentModel) -> Report:
        is_rank_zero = agent.rank == 0 and agent.joined == self.training.incarnation and agent.joined > 0
        source = "volume" if self.training.started_from else "none"
        restore = Restore(step=self.training.started_from, source=source, digest="d") if is_rank_zero else None
        return Report(
            incarnation=agent.seen, state=agent.state, failure=agent.failure, restore=restore,
            progress=Progress(step=self.training.step, total_steps=self.steps) if is_rank_zero else None,
            checkpoint=self.training.saved if is_rank_zero else None,
        )  # fmt: skip

    def _train(self) -> None:
        active = [a for a in self.agents.values() if a.state is AgentState.RUNNING and not a.node_down]
        for incarnation in {a.joined for a in active}:
            ranks = [a for a in active if a.joined == incarnation]
            if {a.rank for a in ranks} == set(range(max(a.size for a in ranks))):
                self._step(incarnation, ranks)
            elif incarnation == self.training.incarnation:
                for peer in ranks:
                    self.fail(peer, "Connection closed by peer", FailureClass.NETWORK)

    def _step(self, incarnation: int, ranks: list[AgentModel]) -> None:
        training = self.training
        assert incarnation >= training.incarnation, "an old incarnation trained after a newer one"
        if incarnation > training.incarnation:
            training.incarnation = incarnation
            training.step = training.started_from = training.saved.step if training.saved else 0
        if training.step < self.steps:  # A job can be suspended and resumed after its last step.
            training.step += 1
            training.history.append((incarnation, training.step))
        if training.step % SAVE_EVERY == 0:
            training.saved = Checkpoint(step=training.step, digest="d", path="p", incarnation=incarnation, time="")
        if (fault := self.faults.pop(training.step, None)) is not None:
            fault(self)
        elif training.step >= self.steps:
            for rank in ranks:
                rank.state = AgentState.FINISHED
                self.end(rank, 0)

    # Faults
    def by_index(self, index: int) -> AgentModel:
        return next(a for a in self.agents.values() if a.index == index)

    def fail(self, agent: AgentModel, message: str, kind: FailureClass = FailureClass.CODE) -> None:
        """Make the agent report that its rank raised an exception. The pod keeps running."""
        agent.state = AgentState.FAILED
        agent.failure = Failure(
            rank=agent.rank if agent.rank is not None else agent.index,
            local_rank=0,
            exit_code=1,
            failure_class=kind,
            message=message,
            step=self.training.step,
        )

    def end(self, agent: AgentModel, code: int) -> None:
        """Terminate the container with the agent's report as its termination message."""
        message = encode_within(self.report(agent), 4096)
        state = {"terminated": {"exitCode": code, "reason": "Completed" if code == 0 else "Error", "message": message}}
        terminated = {
            "phase": "Succeeded" if code == 0 else "Failed",
            "containerStatuses": [{"name": "trainer", "state": state}],
        }
        self.kube.change(PODS, "team", f"mnist-{agent.index}", lambda pod: pod["status"].update(terminated))

    def force_delete_pod(self, index: int) -> None:
        """Force-delete a pod."""
        self.kube.remove(PODS, "team", f"mnist-{index}")


def fail_rank_fault(index: int) -> Callable[[ClusterSimulator], None]:
    return lambda sim: sim.fail(sim.by_index(index), "ValueError: bad batch")


def delete_pod_fault(index: int) -> Callable[[ClusterSimulator], None]:
    return lambda sim: sim.force_delete_pod(index)
