"""Tiny models of several architectures, for which vLLM draws the weights. Token N is the word `wN`, as in model.py."""

import json

import model

FLAGS = """--load-format dummy --dtype bfloat16 --max-model-len 4096 --max-num-batched-tokens 4096 --max-num-seqs 4
    --skip-mm-profiling --mm-processor-cache-gb 0.1 --enable-auto-tool-choice --tool-call-parser hermes""".split()
IMAGE_TOKEN = model.WORDS - 1
IMAGE_PIXELS = 112
PATCH_PIXELS = 14
# Like the templates of reasoning models, it begins with the effort and keeps the reasoning of earlier turns.
TEMPLATE = """
{% if reasoning_effort %} effort {{ reasoning_effort }} {% endif %}
{% for tool in tools or [] %} {{ tool.function.description }} {% endfor %}
{% for message in messages %} {{ message.role }} {{ message.reasoning or "" }} {{ message.content }} {% endfor %}
"""
SIZES = dict(hidden_size=128, intermediate_size=256, num_hidden_layers=2, num_attention_heads=2)
TEXT = dict(
    SIZES,
    vocab_size=model.WORDS,
    num_key_value_heads=1,
    head_dim=64,
    max_position_embeddings=4096,
    tie_word_embeddings=True,
    eos_token_id=0,
)
LLAMA = dict(TEXT, architectures=["LlamaForCausalLM"], model_type="llama")
CONFIGS = dict(
    llama=LLAMA,
    gemma=dict(
        TEXT,
        architectures=["Gemma3ForCausalLM"],
        model_type="gemma3_text",
        num_hidden_layers=3,
        layer_types=["sliding_attention", "sliding_attention", "full_attention"],
        sliding_window=128,
    ),
    qwen=dict(
        TEXT,
        architectures=["Qwen3_5ForCausalLM"],
        model_type="qwen3_5_text",
        layer_types=["linear_attention", "full_attention"],
        head_dim=128,
        linear_num_key_heads=2,
        linear_num_value_heads=2,
        rope_parameters=dict(rope_type="default", rope_theta=1e7, partial_rotary_factor=0.25),
    ),
    llava=dict(
        architectures=["LlavaForConditionalGeneration"],
        model_type="llava",
        image_token_index=IMAGE_TOKEN,
        text_config=LLAMA,
        vision_config=dict(SIZES, model_type="clip_vision_model", image_size=IMAGE_PIXELS, patch_size=PATCH_PIXELS),
    ),
)
IMAGE_FILES = dict(
    preprocessor_config=dict(
        image_processor_type="CLIPImageProcessor",
        size=dict(shortest_edge=IMAGE_PIXELS),
        crop_size=dict(height=IMAGE_PIXELS, width=IMAGE_PIXELS),
    ),
    processor_config=dict(
        processor_class="LlavaProcessor",
        image_token="<image>",
        patch_size=PATCH_PIXELS,
        num_additional_image_tokens=1,
        vision_feature_select_strategy="default",
    ),
)


def write(folder, name):
    """Writes the model with a name of `CONFIGS`, and returns the flags with which vLLM serves it."""
    vocabulary = {f"w{number}": number for number in range(IMAGE_TOKEN)} | {"<image>": IMAGE_TOKEN}
    words = dict(type="WordLevel", vocab=vocabulary, unk_token="w1")
    matching = dict(single_word=False, lstrip=False, rstrip=False, normalized=False)
    image = dict(matching, id=IMAGE_TOKEN, content="<image>", special=True)
    files = dict(
        config=CONFIGS[name],
        tokenizer=dict(version="1.0", added_tokens=[image], pre_tokenizer=dict(type="WhitespaceSplit"), model=words),
        tokenizer_config=dict(tokenizer_class="PreTrainedTokenizerFast"),
    )
    if "vision_config" in CONFIGS[name]:
        files |= IMAGE_FILES
    folder.mkdir(parents=True)
    (folder / "chat_template.jinja").write_text(TEMPLATE)
    for file, content in files.items():
        (folder / f"{file}.json").write_text(json.dumps(content))
    return ["--model", folder, *FLAGS]
