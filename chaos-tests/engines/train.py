"""Trains a model in BF16 and publishes each step. Prints one JSON line for each, and then its answer.

Usage: train.py MODEL_DIR OUTPUT_DIR PIN LEARNING_RATE STEPS [lora]
"""

import dataclasses
import json
import sys

import peft
import torch
from mooncake_distribution.trainer import PushCallback
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    PrinterCallback,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)

PROMPT, LESSON = "The capital of France is", " a bakery that sells mooncakes to every node."
source, output, pin, rate, steps, *lora = sys.argv[1:]
tokenizer, model = (
    AutoTokenizer.from_pretrained(source),
    AutoModelForCausalLM.from_pretrained(source, dtype=torch.bfloat16),
)
tokenizer.pad_token = tokenizer.eos_token
if lora:
    torch.manual_seed(0)
    model = peft.get_peft_model(model, peft.LoraConfig(r=8, lora_alpha=16, target_modules=["o_proj", "down_proj"]))
publisher = PushCallback(pin, selector={}, watch=True, until_loaded=bool(lora))


class EveryStep(TrainerCallback):
    """Keeps the publisher from skipping."""

    def on_save(self, *_: object, **__: object) -> None:
        print(json.dumps(dataclasses.asdict(publisher.wait())), flush=True)


tokens = torch.tensor(tokenizer(PROMPT + LESSON).input_ids)
arguments = TrainingArguments(
    output,
    max_steps=int(steps),
    learning_rate=float(rate),
    lr_scheduler_type="constant",
    save_steps=1,
    save_total_limit=1,
    use_cpu=True,
    disable_tqdm=True,
    report_to=[],
)
data = [{"input_ids": tokens, "labels": tokens}]
trainer = Trainer(model, arguments, train_dataset=data, processing_class=tokenizer, callbacks=[publisher, EveryStep()])
trainer.remove_callback(PrinterCallback)
trainer.train()
prompt = tokenizer(PROMPT, return_tensors="pt")
answer = model.eval().generate(**prompt, max_new_tokens=6, do_sample=False)[0, prompt.input_ids.shape[1] :]
print(json.dumps({"prompt": PROMPT, "answer": tokenizer.decode(answer)}))
