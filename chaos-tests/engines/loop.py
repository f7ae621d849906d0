"""An RL loop: teaches a model one word after another, and waits until the engines have each step.

Usage: loop.py MODEL_DIR OUTPUT_DIR PIN. It prints each word, and goes on when it reads a line.
"""

import shutil
import sys
from pathlib import Path

import torch
from mooncake_distribution import push
from transformers import AutoModelForCausalLM, AutoTokenizer

WORDS = [" red", " green", " blue", " salt", " rice", " tea", " moon", " cake", " rain", " snow"]
# Of the word's logit, so that another implementation of the model picks it too.
MARGIN = 4
source, output, pin = sys.argv[1:]
tokenizer = AutoTokenizer.from_pretrained(source)
model = AutoModelForCausalLM.from_pretrained(source, dtype=torch.bfloat16).requires_grad_(False)
prompt, norm = tokenizer("The capital of France is", return_tensors="pt"), model.model.norm.weight
norm.data.fill_(1)
hidden, head = model.model(**prompt).last_hidden_state[0, -1].float(), model.lm_head.weight.float()
base = None
for step, word in enumerate(WORDS, 1):
    scale, target = torch.ones_like(hidden, requires_grad=True), torch.tensor(tokenizer.encode(word)[0])
    optimizer = torch.optim.Adam([scale], lr=0.2)
    while (best := (logits := head @ (hidden * scale)).topk(2)).indices[0] != target or -best.values.diff() < MARGIN:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(logits, target).backward()
        optimizer.step()
    norm.data.copy_(scale)
    model.save_pretrained(directory := Path(output, f"step-{step}"))
    push(directory, pin=pin, base_dir=base, step=step, until_loaded=True)
    print(word, flush=True)
    sys.stdin.readline()
    if base:
        shutil.rmtree(base)
    base = directory
