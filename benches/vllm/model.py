"""A tiny Llama whose token N is the word `wN`. Its weights are large enough that a wrong KV cache changes the answer."""

import json

import numpy
from safetensors.numpy import save_file

WORDS = 1024
# The words before this one are the end of a text, and the word for all unknown ones.
FIRST_WORD = 2
# The last token is a whole call in the format of the parser `hermes`.
TOOL_CALL = WORDS - 1
TOOL_CALL_TEXT = '<tool_call>{"name":"search","arguments":{}}</tool_call>'
WIDTH = 128
MLP_WIDTH = 768
HEAD_WIDTH = 32
LAYERS = 2
TEMPLATE = (
    "{% for tool in tools or [] %}{{ tool.function.description }} {% endfor %}"
    "{% for message in messages %}{{ message.role }} {{ message.content }} {% endfor %}"
)


def text(rng, tokens):
    """A random text of so many tokens."""
    return " ".join(f"w{rng.randrange(FIRST_WORD, TOOL_CALL)}" for _ in range(tokens))


def weights():
    matrices = {"model.embed_tokens": (WORDS, WIDTH), "lm_head": (WORDS, WIDTH)}
    norms = ["model.norm"]
    for number in range(LAYERS):
        layer = f"model.layers.{number}"
        norms += [f"{layer}.input_layernorm", f"{layer}.post_attention_layernorm"]
        for name in ("q", "k", "v"):
            matrices[f"{layer}.self_attn.{name}_proj"] = (HEAD_WIDTH, WIDTH)
        matrices[f"{layer}.self_attn.o_proj"] = (WIDTH, HEAD_WIDTH)
        for name in ("gate", "up"):
            matrices[f"{layer}.mlp.{name}_proj"] = (MLP_WIDTH, WIDTH)
        matrices[f"{layer}.mlp.down_proj"] = (WIDTH, MLP_WIDTH)
    rng = numpy.random.default_rng(1)
    tensors = {name: rng.normal(0, 1.7 / shape[1] ** 0.5, shape) for name, shape in matrices.items()}
    tensors |= {name: numpy.ones(WIDTH) for name in norms}
    return {f"{name}.weight": values.astype("float32") for name, values in tensors.items()}


def write(folder):
    config = dict(
        architectures=["LlamaForCausalLM"],
        model_type="llama",
        vocab_size=WORDS,
        hidden_size=WIDTH,
        intermediate_size=MLP_WIDTH,
        num_hidden_layers=LAYERS,
        num_attention_heads=1,
        num_key_value_heads=1,
        head_dim=HEAD_WIDTH,
        max_position_embeddings=32768,
        eos_token_id=0,
    )
    vocabulary = {f"w{number}": number for number in range(TOOL_CALL)} | {TOOL_CALL_TEXT: TOOL_CALL}
    words = dict(type="WordLevel", vocab=vocabulary, unk_token="w1")
    files = {
        "config": config,
        "tokenizer": dict(version="1.0", added_tokens=[], pre_tokenizer=dict(type="WhitespaceSplit"), model=words),
        "tokenizer_config": dict(tokenizer_class="PreTrainedTokenizerFast", chat_template=TEMPLATE),
    }
    folder.mkdir(parents=True, exist_ok=True)
    save_file(weights(), folder / "model.safetensors")
    for name, content in files.items():
        (folder / f"{name}.json").write_text(json.dumps(content))
