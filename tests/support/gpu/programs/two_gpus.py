"""One rank trains on other GPUs than its current one, as with `device_map="auto"`.

The option `second` puts the whole model on the second GPU, and `rnn` adds the dropout of cuDNN's recurrent layers.
"""

import torch
import torch.distributed as dist
from torch import nn

from support.gpu.programs.common import CASES, plan_faults, print_result, print_start


class Recurrent(nn.LSTM):
    def forward(self, values):
        if hasattr(torch, "simgpu"):
            return torch.simgpu.apply_cudnn_dropout(values, self.dropout)
        return super().forward(values)[0]


inject = plan_faults(27, {})
dist.init_process_group("gloo")
first, second = torch.device(int("second" in CASES)), torch.device(1)
torch.manual_seed(0)
body = nn.Linear(8, 32).to(first)
head = nn.Sequential(Recurrent(32, 32, 2, dropout=0.5) if "rnn" in CASES else nn.Dropout(0.3), nn.Linear(32, 1))
model = nn.ModuleList([body, head.to(second)])
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
print_start(0, model)
for step, inputs in enumerate(torch.utils.data.DataLoader(torch.randn(320, 8), 8)):
    inject("start", step, model)
    outputs = head(body(inputs.to(first)).tanh().to(second))
    optimizer.zero_grad()
    nn.functional.mse_loss(outputs, inputs.sum(1, keepdim=True).to(second)).backward()
    inject("forward", step, model)
    optimizer.step()
print_result(model)
dist.destroy_process_group()
