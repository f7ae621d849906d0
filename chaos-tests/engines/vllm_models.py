"""Small random models and adapters, and what transformers answers with each. An answer thus shows which weights an engine has."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path

import peft
import tokenizers
import torch
import transformers
from safetensors.torch import save_file

# The weights are then large enough for a node to pull them apart from the small files.
VOCABULARY = 81920
# Only the long prompt fills blocks of the prefix cache.
PROMPTS = [[5, 6, 7, 8, 9], [10 + n % 17 for n in range(300)]]
NEW_TOKENS = 8
SIZES = {"vocab_size": VOCABULARY, "hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2, "num_attention_heads": 2}
transformers.logging.disable_progress_bar()
transformers.logging.set_verbosity_error()
torch.set_num_threads(1)


def continuation(model: torch.nn.Module, ids: list[int]) -> list[int]:
    output = model.eval().generate(input_ids=torch.tensor([ids]), max_new_tokens=NEW_TOKENS, do_sample=False)
    return output[0, len(ids) :].tolist()


def answers_of(model: torch.nn.Module) -> list[list[int]]:
    return [continuation(model, ids) for ids in PROMPTS]


class Models:
    """The Llamas v1 to v3, and the adapters a1 to a3. `answers` has names such as "v2" and "v1+a3"."""

    def __init__(self, root: Path) -> None:
        self.root, self.answers = root, {}
        words = tokenizers.Tokenizer(tokenizers.models.WordLevel({f"w{n}": n for n in range(VOCABULARY)}, unk_token="w0"))
        words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
        self.tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, unk_token="w0", eos_token="w2")
        config = transformers.LlamaConfig(**SIZES, max_position_embeddings=8192, initializer_range=0.2, tie_word_embeddings=True)
        lora = {
            "r": 8,
            "lora_alpha": 32,
            "target_modules": ["q_proj", "k_proj", "v_proj", "down_proj"],
            "init_lora_weights": False,
        }
        for n in (1, 2, 3):
            torch.manual_seed(n)
            self.answers[f"v{n}"] = answers_of(self.save(transformers.LlamaForCausalLM(config), f"v{n}"))
            peft.get_peft_model(self.load("v1"), peft.LoraConfig(**lora)).save_pretrained(root / f"a{n}")
            for base in ("v1", "v2")[:n]:
                self.answers[f"{base}+a{n}"] = answers_of(peft.PeftModel.from_pretrained(self.load(base), root / f"a{n}"))

    def load(self, name: str) -> transformers.PreTrainedModel:
        return transformers.LlamaForCausalLM.from_pretrained(self.root / name)

    def save(self, model: transformers.PreTrainedModel, name: str) -> transformers.PreTrainedModel:
        model.save_pretrained(self.root / name)
        self.tokenizer.save_pretrained(self.root / name)
        return model.eval()

    def variant(self, source: str, name: str, file: str, change: Callable[[dict], object]) -> str:
        """Copies a model, and changes one of its JSON files or the header of its weights."""
        path = shutil.copytree(self.root / source, self.root / name, dirs_exist_ok=True) / file
        content = path.read_bytes()
        start, end = (8, 8 + int.from_bytes(content[:8], "little")) if path.suffix == ".safetensors" else (0, len(content))
        change(document := json.loads(content[start:end]))
        text = json.dumps(document).encode()
        path.write_bytes(len(text).to_bytes(8, "little")[:start] + text + content[end:])
        return name

    def embedding(self, name: str, body_seed: int, head_seed: int) -> torch.Tensor:
        """Saves a BERT with mean pooling and a Dense head as sentence-transformers does, and returns the first prompt's vector."""
        torch.manual_seed(body_seed)
        bert = self.save(transformers.BertModel(transformers.BertConfig(**SIZES, initializer_range=0.2)), name)
        torch.manual_seed(head_seed)
        head, directory = torch.nn.Linear(64, 64, bias=False), self.root / name
        parts = {"": "Transformer", "1_Pooling": "Pooling", "2_Dense": "Dense", "3_Normalize": "Normalize"}
        documents = {
            "modules.json": [{"path": path, "type": f"sentence_transformers.models.{kind}"} for path, kind in parts.items()],
            "1_Pooling/config.json": {"word_embedding_dimension": 64, "pooling_mode_mean_tokens": True},
            "2_Dense/config.json": {"in_features": 64, "out_features": 64, "bias": False},
        }
        for path, document in documents.items():
            (directory / path).parent.mkdir(exist_ok=True)
            (directory / path).write_text(json.dumps(document))
        save_file({"linear.weight": head.weight.detach()}, directory / "2_Dense/model.safetensors")
        vector = head(bert(torch.tensor(PROMPTS[:1])).last_hidden_state[0].mean(0)).detach()
        return vector / vector.norm()
