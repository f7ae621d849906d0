"""Edits checkpoints, and lets their loader decide whether a pin must accept them. Alone: scripts/test-engines.sh BIN_DIR verdicts"""

import json
import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path

import diffusers
import models
import peft
import torch
import transformers
from checks import check
from loaders import Sources
from safetensors.torch import load_file, save_file

Edit = Callable[[Path], object]
INDEX = "model.safetensors.index.json"
SIZES = {"vocab_size": 256, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}
ENCODER = SIZES | {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
T5 = SIZES | {"d_model": 32, "d_ff": 32, "d_kv": 16, "num_layers": 2, "num_heads": 2}
SEQ2SEQ = SIZES | {"d_model": 32, "decoder_start_token_id": 1}
for side in ("encoder", "decoder"):
    SEQ2SEQ |= {f"{side}_layers": 1, f"{side}_attention_heads": 2, f"{side}_ffn_dim": 32}
TIED = {
    "AlbertForMaskedLM": ENCODER,
    "BartForConditionalGeneration": SEQ2SEQ,
    "BertForMaskedLM": ENCODER,
    "BloomForCausalLM": SIZES | {"hidden_size": 32, "n_layer": 2, "n_head": 2},
    "DistilBertForMaskedLM": SIZES | {"dim": 32, "hidden_dim": 32, "n_layers": 2, "n_heads": 2},
    "ElectraForMaskedLM": ENCODER,
    "GPT2LMHeadModel": SIZES | {"n_embd": 32, "n_layer": 2, "n_head": 2},
    "LlamaForCausalLM": ENCODER | {"tie_word_embeddings": True},
    "M2M100ForConditionalGeneration": SEQ2SEQ,
    "MambaForCausalLM": SIZES | {"hidden_size": 32, "num_hidden_layers": 2},
    "ModernBertForMaskedLM": ENCODER | {"cls_token_id": 1, "sep_token_id": 2},
    "RobertaForMaskedLM": ENCODER,
    "T5ForConditionalGeneration": T5,
    "WhisperForConditionalGeneration": SEQ2SEQ,
}


def edit_json(path: Path, change: Callable[[dict], object]) -> None:
    document = json.loads(path.read_text())
    change(document)
    path.write_text(json.dumps(document))


def list_in_index(names: list[str], directory: Path) -> None:
    """The index names these tensors, although no shard has them."""

    def add(index: dict) -> None:
        index["weight_map"] = dict.fromkeys(names, min(index["weight_map"].values())) | index["weight_map"]

    edit_json(directory / INDEX, add)


def rename_in_index(old: str, new: str, directory: Path) -> None:
    edit_json(directory / INDEX, lambda index: index.update(weight_map={k.replace(old, new): v for k, v in index["weight_map"].items()}))


def drop_from_shard(name: str, directory: Path) -> None:
    shard = directory / json.loads((directory / INDEX).read_text())["weight_map"][name]
    save_file({k: v.clone() for k, v in load_file(shard).items() if k != name}, shard, {"format": "pt"})


def remove(pattern: str, directory: Path) -> None:
    path = min(directory.glob(pattern))
    shutil.rmtree(path) if path.is_dir() else path.unlink()


def save_transformer(architecture: str, directory: Path) -> None:
    """Like older releases of the library, it lists tied tensors in the index."""
    kind = getattr(transformers, architecture)
    model = kind(kind.config_class(**TIED[architecture]))
    model.save_pretrained(directory, max_shard_size="20KB")
    list_in_index(list(model.state_dict()), directory)


def load_transformer(directory: Path) -> None:
    architecture = transformers.AutoConfig.from_pretrained(directory).architectures[0]
    _, report = getattr(transformers, architecture).from_pretrained(directory, output_loading_info=True)
    assert not report["missing_keys"], report


def text_encoder() -> transformers.CLIPTextModel:
    return transformers.CLIPTextModel(transformers.CLIPTextConfig(**ENCODER))


def save_pipeline(directory: Path) -> None:
    """Declares a safety checker, a text encoder and its tokenizer, and includes only the encoder."""
    blocks = {"down_block_types": ["CrossAttnDownBlock2D"], "up_block_types": ["CrossAttnUpBlock2D"]}
    unet = diffusers.UNet2DConditionModel(sample_size=64, block_out_channels=(32,), cross_attention_dim=32, **blocks)
    parts = {"vae": diffusers.AutoencoderKL(), "unet": unet, "scheduler": diffusers.DDIMScheduler(steps_offset=1, clip_sample=False)}
    absent = dict.fromkeys(("tokenizer", "safety_checker", "feature_extractor"))
    diffusers.StableDiffusionPipeline(text_encoder=text_encoder(), requires_safety_checker=False, **parts, **absent).save_pretrained(directory)


def declare(component: str, kind: list[str], directory: Path) -> None:
    edit_json(directory / "model_index.json", lambda index: index.update({component: kind}))


def without_text_encoder(directory: Path) -> None:
    declare("tokenizer", ["transformers", "CLIPTokenizer"], directory)
    remove("text_encoder", directory)


def load_pipeline(directory: Path) -> None:
    """The caller passes in what a model card would ask for."""
    supplied = {"tokenizer": None, "safety_checker": None} | ({} if (directory / "text_encoder").exists() else {"text_encoder": text_encoder()})
    diffusers.DiffusionPipeline.from_pretrained(directory, local_files_only=True, **supplied)


def save_adapter(directory: Path) -> None:
    peft.get_peft_model(models.llama(), peft.LoraConfig()).save_pretrained(directory)


def load_adapter(directory: Path) -> None:
    peft.PeftModel.from_pretrained(models.llama(), directory, local_files_only=True)


def verdict(sources: Sources, name: str, save: Edit, edit: Edit | None, load: Edit, loads: bool) -> None:
    directory = sources.local.directory / "verdicts" / name.replace(" ", "-").replace(",", "")
    save(directory)
    if edit:
        edit(directory)
    try:
        load(directory)
        failure = None
    except Exception as error:  # noqa: BLE001 - each loader has its own errors.
        failure = error
    assert (failure is None) == loads, f"the loader's verdict has changed: {failure!r}"
    done = sources.local.attempt("pin", "create", directory.name.lower(), directory, "--to=warm:1")
    said = done.stdout + done.stderr
    if loads:
        assert done.returncode == 0, said
    else:
        assert done.returncode == 2 or "looks tied" in said or "does not include" in said, f"{failure!r}, but: {said}"


def run_all() -> None:
    llama, bert, t5 = (partial(save_transformer, name) for name in ("LlamaForCausalLM", "BertForMaskedLM", "T5ForConditionalGeneration"))
    checker = partial(declare, "safety_checker", ["stable_diffusion", "StableDiffusionSafetyChecker"])
    cases = {f"tied in {name}": (partial(save_transformer, name), None, load_transformer, True) for name in TIED}
    cases |= {
        "renamed norms": (bert, partial(rename_in_index, "LayerNorm.weight", "LayerNorm.gamma"), load_transformer, True),
        "renamed prefix": (llama, partial(rename_in_index, "model.", "_orig_mod.model."), load_transformer, True),
        "unused buffer": (llama, partial(list_in_index, ["model.layers.0.self_attn.rotary_emb.inv_freq"]), load_transformer, True),
        "unused draft layer": (llama, partial(list_in_index, ["model.layers.2.eh_proj.weight", "mtp.fc.weight"]), load_transformer, True),
        "unused value head": (llama, partial(list_in_index, ["v_head.summary.weight"]), load_transformer, True),
        "unused pooler": (bert, partial(list_in_index, ["bert.pooler.dense.weight"]), load_transformer, True),
        "unused relative bias": (
            t5,
            partial(list_in_index, ["decoder.block.0.layer.1.EncDecAttention.relative_attention_bias.weight"]),
            load_transformer,
            True,
        ),
        "no weight of a layer": (llama, partial(drop_from_shard, "model.layers.1.mlp.up_proj.weight"), load_transformer, False),
        "no embedding": (llama, partial(drop_from_shard, "model.embed_tokens.weight"), load_transformer, False),
        "no shard": (llama, partial(remove, "model-00002-*"), load_transformer, False),
        "supplied safety checker": (save_pipeline, checker, load_pipeline, True),
        "supplied text encoder": (save_pipeline, without_text_encoder, load_pipeline, True),
        "no unet": (save_pipeline, partial(remove, "unet"), load_pipeline, False),
        "no weights of the autoencoder": (save_pipeline, partial(remove, "vae/*.safetensors"), load_pipeline, False),
        "an adapter": (save_adapter, None, load_adapter, True),
        "no weights of the adapter": (save_adapter, partial(remove, "*.safetensors"), load_adapter, False),
    }
    with Sources() as sources, torch.no_grad():
        for name, case in cases.items():
            check(f"verdicts: {name}", partial(verdict, sources, name, *case))
