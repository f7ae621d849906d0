"""A minimal engine: runs a compiled module, checks its output, and prints the compiler's counters as JSON."""

import json

import torch
from torch._dynamo.utils import counters

model = torch.nn.Sequential(torch.nn.Linear(16, 16), torch.nn.GELU(), torch.nn.LayerNorm(16))
batch = torch.randn(4, 16)
with torch.no_grad():
    torch.testing.assert_close(torch.compile(model, fullgraph=True)(batch), model(batch))
print(json.dumps(counters["inductor"]))
