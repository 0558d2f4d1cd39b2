"""The stderr of ranks that fail, and of the torchrun that has started them."""

BUG = """\
[rank1]: Traceback (most recent call last):
[rank1]:   File "/app/train.py", line 6, in <module>
[rank1]: KeyError: 'label'
"""
PEER_LOST = """\
[rank0]: Traceback (most recent call last):
[rank0]:   File "/app/train.py", line 9, in <module>
[rank0]: RuntimeError: [/gloo/transport/tcp/pair.cc:561] Connection closed by peer [127.0.0.1]:33498.
"""
HANDLED = """\
Traceback (most recent call last):
  File "/app/train.py", line 2, in <module>
ModuleNotFoundError: No module named 'flash_attn'
"""


def torchrun_summary(exit_code: int) -> str:
    """Return what torchrun of torch 2 prints when a rank fails."""
    return f"""\
W1221 14:15:37.743000 27139 torch/distributed/elastic/multiprocessing/api.py:1028] \
Sending process 27372 closing signal SIGTERM
E1221 14:15:38.214000 27139 torch/distributed/elastic/multiprocessing/api.py:1002] \
failed (exitcode: {exit_code}) local_rank: 1
Traceback (most recent call last):
  File "/lib/torch/distributed/launcher/api.py", line 386, in launch_agent
    raise ChildFailedError(
torch.distributed.elastic.multiprocessing.errors.ChildFailedError:\x20
============================================================
train.py FAILED
------------------------------------------------------------
Failures:
[1]:
  rank      : 0 (local_rank: 0)
  exitcode  : -15 (pid: 27372)  (SIGTERM)
------------------------------------------------------------
Root Cause (first observed failure):
[0]:
  rank      : 1 (local_rank: 1)
  exitcode  : {exit_code} (pid: 27373)
  traceback : To enable traceback see: https://pytorch.org/docs/stable/elastic/errors.html
============================================================
"""
