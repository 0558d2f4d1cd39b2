"""The operator's end of the agents' streams: who is connected, what they report, what they are told."""

from disttrain_operator.agent_server.authentication import PodIdentity
from disttrain_operator.agent_server.hub import AgentHub, AgentStatus
from disttrain_operator.agent_server.server import AgentServer

__all__ = ["AgentHub", "AgentServer", "AgentStatus", "PodIdentity"]
