"""Writes a small model directory: the configuration of a Llama, and a tokenizer whose token N is the word `wN`.

With --weights it also writes random weights, which needs numpy and safetensors.

With --text the model is smaller, reads any text, and has a chat template with roles. It answers with the words of
words.txt and never stops. It is also written as GGUF, for llama.cpp and Ollama, which have no tokenizer of whole words.
"""

import argparse
import json
import shutil
from pathlib import Path

SPECIAL_TOKENS = ["[UNK]", "<s>", "</s>"]
VOCABULARY = 4096
CONFIG = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "vocab_size": VOCABULARY,
    "hidden_size": 512,
    "intermediate_size": 1024,
    "num_hidden_layers": 4,
    "num_attention_heads": 8,
    "num_key_value_heads": 2,
    "head_dim": 64,
    "max_position_embeddings": 8192,
    "rms_norm_eps": 1e-6,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "torch_dtype": "bfloat16",
}
TEXT_SIZES = {
    "hidden_size": 64,
    "intermediate_size": 128,
    "num_hidden_layers": 2,
    "num_attention_heads": 1,
    "num_key_value_heads": 1,
}
TEXT_WORDS = """red green blue stone river cloud house tree bird lamp road salt one two three four five six seven eight
nine ten water fire earth wind north south east west left right""".split()
TEXT_TEMPLATE = (
    "{% for message in messages %}{{ '<s>' + message.role + '\\n' + message.content + '</s>' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<s>assistant\\n' }}{% endif %}"
)
MODELFILE = """FROM ./model.gguf
PARAMETER num_thread 1
TEMPLATE "{{ range .Messages }}<s>{{ .Role }}\n{{ .Content }}</s>{{ end }}<s>assistant\n"
"""
# A space, as byte-level tokenizers write it.
SPACE = "\u0120"


def tokenizer() -> dict:
    """A tokenizer that splits at spaces and knows each word."""
    flags = {"single_word": False, "lstrip": False, "rstrip": False, "normalized": False, "special": True}
    words = SPECIAL_TOKENS + [f"w{number}" for number in range(len(SPECIAL_TOKENS), VOCABULARY)]
    return {
        "version": "1.0",
        "added_tokens": [{"id": number, "content": word, **flags} for number, word in enumerate(SPECIAL_TOKENS)],
        "pre_tokenizer": {"type": "WhitespaceSplit"},
        "model": {
            "type": "WordLevel",
            "vocab": {word: number for number, word in enumerate(words)},
            "unk_token": "[UNK]",
        },
    }


def text_tokenizer() -> dict:
    """A byte-level tokenizer in which each of TEXT_WORDS, with the space before it, is one token."""
    byte_characters = [*range(33, 127), *range(161, 173), *range(174, 324)]
    tokens = SPECIAL_TOKENS + [chr(number) for number in byte_characters]
    merges = []
    for word in TEXT_WORDS:
        beginning = SPACE
        for letter in word:
            if beginning + letter not in tokens:
                tokens.append(beginning + letter)
                merges.append(f"{beginning} {letter}")
            beginning += letter
    byte_level = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": False}
    model = {"type": "BPE", "vocab": {token: number for number, token in enumerate(tokens)}, "merges": merges}
    return tokenizer() | {"pre_tokenizer": byte_level, "decoder": byte_level, "model": model}


def tokenizer_config() -> dict:
    """The chat template adds nothing, so the tokens of a prompt are the words of its messages."""
    return {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "unk_token": "[UNK]",
        "bos_token": "<s>",
        "eos_token": "</s>",
        "chat_template": "{% for message in messages %}{{ message.content }} {% endfor %}",
    }


def random_weights(config: dict, answer_tokens: list[int]) -> dict:
    """Random weights that are the same each time, and with which the model only generates `answer_tokens`."""
    import numpy

    generator = numpy.random.default_rng(0)

    def noise(*shape: int):
        return generator.normal(scale=0.02, size=shape).astype("float32")

    hidden = config["hidden_size"]
    inner = config["intermediate_size"]
    keys = config["num_key_value_heads"] * config["head_dim"]
    head = numpy.zeros((config["vocab_size"], hidden), "float32")
    head[answer_tokens] = 500 * noise(len(answer_tokens), hidden)
    ones = numpy.ones(hidden, "float32")
    weights = {"model.embed_tokens": noise(*head.shape), "model.norm": ones, "lm_head": head}
    for number in range(config["num_hidden_layers"]):
        layer = {
            "input_layernorm": ones,
            "self_attn.q_proj": noise(hidden, hidden),
            "self_attn.k_proj": noise(keys, hidden),
            "self_attn.v_proj": noise(keys, hidden),
            "self_attn.o_proj": noise(hidden, hidden),
            "post_attention_layernorm": ones,
            "mlp.gate_proj": noise(inner, hidden),
            "mlp.up_proj": noise(inner, hidden),
            "mlp.down_proj": noise(hidden, inner),
        }
        weights |= {f"model.layers.{number}.{name}": value for name, value in layer.items()}
    return {f"{name}.weight": value for name, value in weights.items()}


def write_safetensors(folder: Path, weights: dict) -> None:
    from safetensors.numpy import save_file

    save_file(weights, folder / "model.safetensors")


def write_gguf(folder: Path, config: dict, bpe: dict, weights: dict) -> None:
    import gguf

    file = gguf.GGUFWriter(folder / "model.gguf", "llama")
    file.add_file_type(gguf.LlamaFileType.ALL_F32)
    file.add_context_length(config["max_position_embeddings"])
    file.add_embedding_length(config["hidden_size"])
    file.add_feed_forward_length(config["intermediate_size"])
    file.add_block_count(config["num_hidden_layers"])
    file.add_head_count(config["num_attention_heads"])
    file.add_head_count_kv(config["num_key_value_heads"])
    file.add_layer_norm_rms_eps(config["rms_norm_eps"])
    file.add_rope_dimension_count(config["head_dim"])
    file.add_tokenizer_model("gpt2")
    file.add_tokenizer_pre("gpt-2")
    file.add_token_list(list(bpe["vocab"]))
    file.add_token_merges(bpe["merges"])
    types = [gguf.TokenType.CONTROL if token in SPECIAL_TOKENS else gguf.TokenType.NORMAL for token in bpe["vocab"]]
    file.add_token_types(types)
    file.add_bos_token_id(config["bos_token_id"])
    file.add_eos_token_id(config["eos_token_id"])
    file.add_add_bos_token(False)
    file.add_chat_template(TEXT_TEMPLATE)
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, config["num_hidden_layers"])
    for name, value in weights.items():
        file.add_tensor(names.get_name(name, try_suffixes=[".weight"]), value)
    file.write_header_to_file()
    file.write_kv_data_to_file()
    file.write_tensors_to_file()
    file.close()


def write_json(folder: Path, **files: dict) -> None:
    for name, content in files.items():
        (folder / f"{name}.json").write_text(json.dumps(content))


def write_word_model(folder: Path, has_weights: bool) -> None:
    write_json(folder, config=CONFIG, tokenizer=tokenizer(), tokenizer_config=tokenizer_config())
    if has_weights:
        write_safetensors(folder, random_weights(CONFIG, list(range(len(SPECIAL_TOKENS), VOCABULARY))))


def write_text_model(folder: Path) -> None:
    bpe = text_tokenizer()["model"]
    config = CONFIG | TEXT_SIZES | {"vocab_size": len(bpe["vocab"])}
    with_template = tokenizer_config() | {"chat_template": TEXT_TEMPLATE}
    write_json(folder, config=config, tokenizer=text_tokenizer(), tokenizer_config=with_template)
    weights = random_weights(config, [bpe["vocab"][SPACE + word] for word in TEXT_WORDS])
    write_safetensors(folder, weights)
    write_gguf(folder, config, bpe, weights)
    (folder / "Modelfile").write_text(MODELFILE)
    (folder / "words.txt").write_text("\n".join(TEXT_WORDS))


def write_model(folder: Path, has_weights: bool, reads_text: bool) -> None:
    """Writes the directory, and replaces an earlier one only when all is written."""
    draft = folder.with_name(folder.name + ".draft")
    shutil.rmtree(draft, ignore_errors=True)
    draft.mkdir(parents=True)
    if reads_text:
        write_text_model(draft)
    else:
        write_word_model(draft, has_weights)
    shutil.rmtree(folder, ignore_errors=True)
    draft.rename(folder)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--weights", action="store_true")
    parser.add_argument("--text", action="store_true")
    arguments = parser.parse_args()
    write_model(arguments.folder, arguments.weights, arguments.text)
