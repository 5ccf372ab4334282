"""Makes a folder for each model of the tests, with its tokenizer, chat template and special tokens as `transformers` loads them.

Usage: models.py models.json PACKAGES MODELS
"""

import base64
import hashlib
import json
import pathlib
import sys

# Special tokens of Mistral's vocabulary, which its file doesn't have. The first 1,000 ids are theirs.
TEKKEN_SPECIAL_TOKENS = """<unk> <s> </s> [INST] [/INST] [AVAILABLE_TOOLS] [/AVAILABLE_TOOLS] [TOOL_RESULTS] [/TOOL_RESULTS] [TOOL_CALLS]
    [IMG] <pad> [IMG_BREAK] [IMG_END] [PREFIX] [MIDDLE] [SUFFIX] [SYSTEM_PROMPT] [/SYSTEM_PROMPT] [TOOL_CONTENT]""".split()


def read(packages, source):
    """Reads a file whose checksum is known."""
    content = (packages / source["file"]).read_bytes()
    if hashlib.sha256(content).hexdigest() != source["sha256"]:
        sys.exit(f"{source['file']} has another content than expected")
    return content.decode()


def from_tekken(tekken):
    """Converts Mistral's own format, which has ranks of tokens instead of merges."""
    config = tekken["config"]
    special = config["default_num_special_tokens"]
    ranks = {
        base64.b64decode(token["token_bytes"]): token["rank"]
        for token in tekken["vocab"][: config["default_vocab_size"] - special]
    }
    # Printable characters stand for the bytes, as in all byte-level vocabularies.
    printable = [*range(33, 127), *range(161, 173), *range(174, 256)]
    others = [byte for byte in range(256) if byte not in printable]
    characters = {byte: chr(byte) for byte in printable} | {byte: chr(256 + n) for n, byte in enumerate(others)}
    text = lambda token: "".join(characters[byte] for byte in token)
    merges = []
    for token in ranks:
        pairs = [(token[:at], token[at:]) for at in range(1, len(token))]
        known = [pair for pair in pairs if pair[0] in ranks and pair[1] in ranks]
        merges += [list(map(text, pair)) for pair in sorted(known, key=lambda pair: (ranks[pair[0]], ranks[pair[1]]))]
    vocabulary = {token: rank for rank, token in enumerate(TEKKEN_SPECIAL_TOKENS)}
    vocabulary |= {text(token): rank + special for token, rank in ranks.items()}
    flags = {"single_word": False, "lstrip": False, "rstrip": False, "normalized": False, "special": True}
    split = {"type": "Split", "pattern": {"Regex": config["pattern"]}, "behavior": "Isolated", "invert": False}
    bytes_to_characters = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True, "use_regex": False}
    return {
        "version": "1.0",
        "added_tokens": [{"id": id, "content": token, **flags} for id, token in enumerate(TEKKEN_SPECIAL_TOKENS)],
        "pre_tokenizer": {"type": "Sequence", "pretokenizers": [split, bytes_to_characters]},
        "model": {"type": "BPE", "vocab": vocabulary, "merges": merges},
    }


def main(models, packages, folder):
    for name, model in json.loads(models.read_text()).items():
        tokenizer = json.loads(read(packages, model["tokenizer"]))
        if "config" in tokenizer:
            tokenizer = from_tekken(tokenizer)
        if name == "llama2":
            # As the class LlamaTokenizer has it, whatever the file says.
            tokenizer["normalizer"] = None
            tokenizer["pre_tokenizer"] = {
                "type": "Metaspace", "replacement": "▁", "prepend_scheme": "first", "split": False,
            }
        template = read(packages, model["template"])
        if model["template"]["file"].endswith(".json"):
            template = json.loads(template)["chat_template"]
        target = folder / name
        target.mkdir(parents=True)
        (target / "tokenizer.json").write_text(json.dumps(tokenizer, ensure_ascii=False))
        (target / "chat_template.jinja").write_text(template)
        (target / "tokenizer_config.json").write_text(json.dumps(model["special_tokens"]))


main(*map(pathlib.Path, sys.argv[1:]))
