"""A platform plugin that runs vLLM's own wheel on a CPU.

The wheel has vLLM's CPU worker, but not its C++ operators. These are the ones that a dense model needs in eager mode,
in plain PyTorch. None of them touches loading, pausing, scheduling or the prefix cache's bookkeeping.
"""

from collections.abc import Callable
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import scaled_dot_product_attention

OPERATORS: list[Callable] = []


def operator(function: Callable) -> Callable:
    OPERATORS.append(function)
    return function


def spans(requests: Tensor, starts: Tensor) -> list[tuple[int, int, int, int]]:
    """For each request of a batch: its row, its index in the runner's state, and where its tokens begin and end."""
    starts = starts.tolist()
    return [(row, index, starts[row], starts[row + 1]) for row, index in enumerate(requests.tolist())]


@operator
def init_cpu_memory_env(nodes: list[int]) -> None:
    pass


@operator
def silu_and_mul(*_: object) -> None:
    raise NotImplementedError("0.30 looks this up, but does not call it with -cc.custom_ops=['none']")


@operator
def get_scheduler_metadata(*_: object) -> None:
    pass


@operator
def gather_block_table_cpu(table: Tensor, output: Tensor, requests: Tensor, counts: Tensor, _rows: object) -> None:
    for row, index in enumerate(requests.tolist()):
        output[row, : counts[index]] = table[index, : counts[index]]


@operator
def compute_slot_mapping_cpu(
    table: Tensor,
    slots: Tensor,
    requests: Tensor,
    starts: Tensor,
    positions: Tensor,
    block_size: int,
    is_enabled: bool,
    padding: int,
) -> None:
    slots.fill_(padding)
    for _, index, start, end in spans(requests, starts) if is_enabled else []:
        own = positions[start:end]
        slots[start:end] = table[index, own // block_size] * block_size + own % block_size


@operator
def compute_slot_mapping_kernel_impl(starts: Tensor, positions: Tensor, table: Tensor, slots: Tensor, block_size: int) -> None:
    compute_slot_mapping_cpu(table, slots, torch.arange(len(starts) - 1), starts, positions, block_size, True, -1)


@operator
def prepare_prefill_inputs_cpu(
    inputs: Tensor,
    _next_tokens: object,
    requests: Tensor,
    starts: Tensor,
    tokens: Tensor,
    prompt_lengths: Tensor,
    computed: Tensor,
) -> None:
    for _, index, start, end in spans(requests, starts):
        if (done := int(computed[index])) < prompt_lengths[index]:
            inputs[start:end] = tokens[index, done : done + end - start]


@operator
def prepare_pos_seq_lens_cpu(requests: Tensor, starts: Tensor, computed: Tensor, positions: Tensor, lengths: Tensor) -> None:
    lengths.zero_()
    for row, index, start, end in spans(requests, starts):
        lengths[row] = computed[index] + end - start
        positions[start:end] = torch.arange(computed[index], lengths[row])


@operator
def combine_sampled_and_draft_tokens_cpu(
    inputs: Tensor, requests: Tensor, sampled: Tensor, starts: Tensor, lengths: Tensor, prompt_lengths: Tensor, *_drafts: object
) -> Tensor:
    for row, index, _, end in spans(requests, starts):
        if lengths[row] > prompt_lengths[index]:
            inputs[end - 1] = sampled[index].item()
    return starts[1 : len(requests) + 1].long() - 1


@operator
def gumbel_sample_cpu(
    logits: Tensor, requests: Tensor, temperatures: Tensor, seeds: Tensor, positions: Tensor, apply_temperature: bool, *_: object
) -> Tensor:
    tokens = []
    for row, index, position in zip(logits.float(), requests.tolist(), positions.tolist()):
        if temperature := float(temperatures[index]):
            random = torch.Generator().manual_seed(hash((int(seeds[index]), position)))
            noise = torch.empty_like(row).exponential_(generator=random).log()
            row = row / (temperature if apply_temperature else 1) - noise
        tokens.append(row.argmax())
    return torch.stack(tokens)


@operator
def post_update_cpu(
    requests: Tensor,
    computed: Tensor,
    last: Tensor,
    counts: Tensor | None,
    sampled: Tensor,
    accepted: Tensor,
    rejected: Tensor,
    starts: Tensor | None,
    tokens: Tensor,
    totals: Tensor,
) -> None:
    for row, index in enumerate(requests.tolist()):
        if index < 0:
            continue
        for token in sampled[row, : accepted[row]].tolist():
            last[index] = tokens[index, totals[index]] = token
            totals[index] += 1
            if counts is not None:
                counts[index, token] += 1
        computed[index] += (0 if starts is None else starts[row + 1] - starts[row]) - rejected[row]


@operator
def cpu_attn_reshape_and_cache(
    keys: Tensor, values: Tensor, key_cache: Tensor, value_cache: Tensor, slots: Tensor, *_: object
) -> None:
    """The caches are [block, head, offset, dimension]."""
    rows = (slots >= 0).nonzero()[:, 0]
    blocks, offsets = slots[rows] // key_cache.shape[2], slots[rows] % key_cache.shape[2]
    key_cache[blocks, :, offsets], value_cache[blocks, :, offsets] = keys[rows], values[rows]


@operator
def cpu_attention_with_kv_cache(
    queries: Tensor,
    key_cache: Tensor,
    value_cache: Tensor,
    output: Tensor,
    starts: Tensor,
    lengths: Tensor,
    scale: float,
    causal: bool,
    alibi: Tensor | None,
    window: int,
    table: Tensor,
    softcap: float,
    _metadata: object,
    sinks: Tensor | None,
    *_: object,
) -> None:
    assert alibi is None and window == -1 and not softcap and sinks is None, "only plain attention"
    starts = starts.tolist()
    for row, (start, end) in enumerate(pairwise(starts)):
        length = int(lengths[row])
        blocks = table[row, : -(-length // key_cache.shape[2])].long()
        keys, values = (cache[blocks].transpose(0, 1).flatten(1, 2)[:, :length] for cache in (key_cache, value_cache))
        mask = torch.ones(end - start, length, dtype=torch.bool).tril(length - (end - start)) if causal else None
        heads = scaled_dot_product_attention(queries[start:end].transpose(0, 1), keys, values, mask, scale=scale, enable_gqa=True)
        output[start:end] = heads.transpose(0, 1)


def select() -> str:
    return "vllm_plain_cpu.PlainCpuPlatform"


def __getattr__(name: str) -> type:
    """vLLM's platforms cannot be imported while it is still looking for plugins."""
    if name != "PlainCpuPlatform":
        raise AttributeError(name)
    from vllm.platforms.cpu import CpuArchEnum, CpuPlatform

    class PlainCpuPlatform(CpuPlatform):
        @classmethod
        def get_cpu_architecture(cls) -> CpuArchEnum:
            # On x86, vLLM insists on triton-cpu. Elsewhere it has a model runner that needs no Triton.
            return CpuArchEnum.OTHER

        @classmethod
        def check_and_update_config(cls, config: Any) -> None:
            # As on one GPU, one worker lives in the engine's process.
            executor = config.parallel_config.distributed_executor_backend
            super().check_and_update_config(config)
            config.parallel_config.distributed_executor_backend = executor

        @classmethod
        def import_kernels(cls) -> None:
            for function in OPERATORS:
                setattr(torch.ops._C, function.__name__, function)

    return globals().setdefault(name, PlainCpuPlatform)
