"""The operator's end of the WebSocket streams over which agents send reports and receive assignments.

Agents connect to the operator, never the reverse. `server` accepts TLS connections, `authentication` maps a token to a
pod, and `hub` stores the latest report of each pod for the reconciler.
"""

from disttrain_operator.agent_server.authentication import PodIdentity
from disttrain_operator.agent_server.hub import AgentHub, AgentStatus
from disttrain_operator.agent_server.server import AgentServer

__all__ = ["AgentHub", "AgentServer", "AgentStatus", "PodIdentity"]
