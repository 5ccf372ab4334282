"""The requests whose responses are compared. All of them use greedy decoding."""

import dataclasses

import model
from client import Request

# The name that start.sh gives to the model.
MODEL = "model"
CHAT = "/v1/chat/completions"
COMPLETIONS = "/v1/completions"
MESSAGES = "/v1/messages"
RESPONSES = "/v1/responses"
APIS = [CHAT, COMPLETIONS, MESSAGES, RESPONSES]
TOKENS = 8
# Long enough to fill several blocks of a cache.
PROMPT = " ".join(f"w{2 + number % 7}" for number in range(300))
QUESTION = [dict(role="user", content=PROMPT)]
SCHEMA = dict(type="object", properties=dict(city=dict(type="string")))
TOOL = dict(name="search", description="w7 w8 w9")
TOOLS = {
    CHAT: [dict(type="function", function=TOOL | dict(parameters=SCHEMA))],
    MESSAGES: [TOOL | dict(input_schema=SCHEMA)],
    RESPONSES: [TOOL | dict(type="function", parameters=SCHEMA)],
}


def body(api, tokens=TOKENS, **fields):
    """Returns a body for one of `APIS`."""
    if api == COMPLETIONS:
        required = dict(prompt=PROMPT, max_tokens=tokens)
    elif api == RESPONSES:
        required = dict(input=QUESTION, max_output_tokens=tokens)
    else:
        required = dict(messages=QUESTION, max_tokens=tokens)
    return dict(model=MODEL, temperature=0) | required | fields


def post(path, content, label="", **options):
    """Returns a POST request."""
    return Request("POST", path, content, label=label, **options)


def whole_and_streamed(path, content, label="", **options):
    """Yields a request without and with streaming."""
    yield post(path, content | dict(stream=False), label, **options)
    yield post(path, content | dict(stream=True), f"{label} streamed".strip(), **options)


def pages(*paths):
    """Returns a GET request for each path."""
    return [Request("GET", path) for path in paths]


def from_browser(request):
    """Yields a preflight and the request itself, from two origins. Ollama allows only the first origin."""
    for origin in ("http://localhost", "https://app.example"):
        preflight = {
            "origin": origin,
            "access-control-request-method": request.method,
            "access-control-request-headers": "authorization,content-type",
        }
        label = f"{request.label} from {origin}".strip()
        yield Request("OPTIONS", request.path, headers=preflight, label=label, may_fail=True)
        yield dataclasses.replace(request, headers=dict(origin=origin), label=label, may_fail=True)


def common(engine):
    """Yields the requests for the APIs that all engines have."""
    for api in APIS:
        yield from whole_and_streamed(api, body(api))
        yield from from_browser(post(api, body(api)))
        wrong_prompts = dict(messages=True, prompt=True, input=True)
        yield from whole_and_streamed(api, body(api, **wrong_prompts), "invalid prompt", may_fail=True)
        yield post(api, body(api, top_p=7), "invalid top_p", may_fail=True)
        yield post(api, body(api, model="other"), "unknown model", may_fail=True)
        yield post(api, b'{"model": ', "invalid JSON", may_fail=True)
    for api, tools in TOOLS.items():
        # Ollama rejects tools because the model's template has none.
        yield from whole_and_streamed(api, body(api, tools=tools), "tools", may_fail=engine == "ollama")
    for api in (CHAT, COMPLETIONS):
        yield post(api, body(api, stream=True, stream_options=dict(include_usage=True)), "streamed with usage")
    yield from whole_and_streamed(MESSAGES, body(MESSAGES, thinking=dict(type="disabled")), "no thinking")
    yield post(CHAT, body(CHAT, chat_template_kwargs=dict(enable_thinking=False)), "no thinking")
    yield post(CHAT, body(CHAT, logprobs=True, top_logprobs=2), "logprobs")
    yield post(MESSAGES + "/count_tokens", body(MESSAGES), may_fail=engine == "ollama")
    yield from pages("/v1/models")
    yield from from_browser(Request("GET", "/v1/models"))


def vllm():
    """Yields the requests that are specific to vLLM."""
    yield from pages("/ping", "/version", "/tokenizer_info")
    yield post("/ping", None)
    for api in APIS:
        yield post(api + "/render", body(api))
    for api in (CHAT, COMPLETIONS, RESPONSES):
        yield from whole_and_streamed(api, body(api, request_id="my-order"), "request_id")
    yield post(CHAT, body(CHAT), "x-request-id", headers={"x-request-id": "my-order"})
    yield post(CHAT, body(CHAT, cache_salt="salt", return_token_ids=True), "salt and token ids")
    yield post(CHAT, body(CHAT, tokens=40_000), "too many tokens", may_fail=True)
    tool_call = body(CHAT, tokens=1, tools=TOOLS[CHAT], allowed_token_ids=[model.TOOL_CALL])
    yield from whole_and_streamed(CHAT, tool_call, "tool call")
    yield post(CHAT + "/batch", body(CHAT, messages=[QUESTION, QUESTION]))
    yield from whole_and_streamed("/invocations", body(CHAT))
    # With one token, the engine can't merge events.
    generate = dict(model=MODEL, token_ids=[5, 6, 7], sampling_params=dict(temperature=0, max_tokens=1))
    yield from whole_and_streamed("/inference/v1/generate", generate)
    yield post("/generative_scoring", dict(model=MODEL, query="w5 ", items=["w6"], label_token_ids=[7, 8]))
    yield post("/tokenize", dict(model=MODEL, prompt=PROMPT))
    yield post("/detokenize", dict(model=MODEL, tokens=[5, 6, 7]))


def sglang():
    """Yields the requests that are specific to SGLang."""
    yield from pages("/ping", "/model_info", "/get_model_info", f"/v1/models/{MODEL}")
    # With one token, the engine can't merge events.
    parameters = dict(sampling_params=dict(temperature=0, max_new_tokens=1))
    generate = parameters | dict(text=PROMPT)
    yield from whole_and_streamed("/generate", generate)
    yield Request("PUT", "/generate", generate)
    yield post("/vertex_generate", dict(instances=[dict(text=PROMPT)], parameters=parameters))
    yield from whole_and_streamed("/invocations", body(CHAT))
    yield post("/tokenize", dict(model=MODEL, prompt=PROMPT))
    yield post("/detokenize", dict(model=MODEL, tokens=[5, 6, 7]))
    yield from ollama_api(tokens=1)


def llamacpp():
    """Yields the requests that are specific to llama.cpp."""
    yield from pages("/props", "/models", "/v1/health", "/lora-adapters")
    completion = dict(prompt=PROMPT, temperature=0, n_predict=TOKENS)
    yield from whole_and_streamed("/completion", completion)
    yield from from_browser(post("/completion", completion))
    yield post("/completions", completion)
    yield from whole_and_streamed("/chat/completions", body(CHAT))
    yield from whole_and_streamed("/responses", body(RESPONSES))
    yield post("/apply-template", dict(messages=QUESTION))
    yield post("/tokenize", dict(content=PROMPT))
    yield post("/detokenize", dict(tokens=[5, 6, 7]))
    # The model supports none of these.
    yield post("/infill", completion | dict(input_prefix="red", input_suffix="blue"), may_fail=True)
    for path in ("/embedding", "/embeddings", "/v1/embeddings"):
        yield post(path, dict(input="red"), may_fail=True)


def ollama_api(tokens):
    """Yields requests for the part of Ollama's API that SGLang also has."""
    shared = dict(model=MODEL, options=dict(temperature=0, num_predict=tokens))
    chat = shared | dict(messages=QUESTION)
    yield from pages("/", "/api/tags")
    yield Request("HEAD", "/")
    yield from whole_and_streamed("/api/chat", chat)
    yield from whole_and_streamed("/api/generate", shared | dict(prompt=PROMPT))
    yield post("/api/show", dict(model=MODEL))
    yield from from_browser(post("/api/chat", chat))
    yield from from_browser(Request("GET", "/api/tags"))


def ollama():
    """Yields the requests that are specific to Ollama."""
    yield from ollama_api(TOKENS)
    yield from pages("/api/version", "/api/ps", f"/v1/models/{MODEL}")
    yield post("/api/embed", dict(model=MODEL, input="red"), may_fail=True)
    yield post("/api/embeddings", dict(model=MODEL, prompt="red"), may_fail=True)


SPECIFIC = dict(llamacpp=llamacpp, vllm=vllm, sglang=sglang, ollama=ollama)
