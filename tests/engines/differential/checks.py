"""The checks of responses, routes, token counts and filters. A check that fails raises an `AssertionError`."""

import random
import re

import cases
import compare
import fleet
import model
import servers
from client import Request

ADMINISTRATIVE_ROUTES = dict(
    vllm=["POST /reset_prefix_cache", "POST /collective_rpc", "POST /sleep", "GET /server_info"],
    sglang=["GET /flush_cache", "POST /abort_request", "POST /update_weights_from_disk", "GET /server_info"],
    llamacpp=["GET /slots", "POST /slots/0?action=erase", "POST /props", "POST /lora-adapters"],
    ollama=["POST /api/pull", "POST /api/create", "POST /api/copy", "DELETE /api/delete"],
)
SECRET_TOKEN = 1000


def same_response(direct, proxy, request, merges_tokens):
    """A request gets the same response through the proxy as it gets directly."""
    # After this request, both of the compared requests find the same tokens in the cache.
    direct.send(request)
    expected = direct.send(request)
    assert request.may_fail or expected.status == 200, f"the engine rejects the request: {expected.text:.300}"
    actual = proxy.send(request)
    assert actual.status == expected.status, f"direct {expected.status}, proxied {actual.status}: {actual.text:.200}"
    responses = [compare.comparable(response, merges_tokens) for response in (expected, actual)]
    found = list(compare.differences(*responses))
    assert not found, "\n".join(found[:6])


def is_refused(proxy, route, status, code):
    """The proxy answers a route, given as a method and a path, with an error of its own."""
    response = proxy.send(Request(*route.split()))
    assert (response.status, response.error_code()) == (status, code), f"{response.status}: {response.text:.200}"


def routes_are_classified(direct, proxy):
    """The proxy knows each route that the engine publishes, either for inference or as administrative."""
    paths = direct.get("/openapi.json").json()["paths"]
    assert cases.CHAT in paths, "the engine's list of routes is incomplete"
    unclassified = []
    for path, methods in paths.items():
        for method in methods:
            request = Request(method.upper(), re.sub(r"{[^}]*}", "example", path))
            if proxy.send(request).error_code() in ("unknown_path", "method_not_allowed"):
                unclassified.append(f"{request.method} {path}")
    assert not unclassified, "\n".join(unclassified)


def counted_output_tokens(node):
    """Returns the output tokens that the node has counted for the key."""
    labels = [f'key="{servers.KEY_NAME}"', 'gen_ai_token_type="output"']
    for line in node.http.get("/metrics").text.splitlines():
        if line.startswith("prefixd_key_tokens_total{") and all(label in line for label in labels):
            return float(line.split()[-1])
    return 0


def stream_is_counted(direct, node, api):
    """The output tokens of a stream without `include_usage` are counted to within 25%."""
    body = cases.body(api, tokens=100, ignore_eos=True)
    generated = direct.send(cases.post(api, body)).json()["usage"]["completion_tokens"]
    before = counted_output_tokens(node)
    response = node.proxy.send(cases.post(api, body | dict(stream=True)))
    assert response.status == 200, response.text
    fleet.wait_until("the count of output tokens", lambda: counted_output_tokens(node) > before, seconds=10)
    counted = counted_output_tokens(node) - before
    assert abs(counted - generated) <= generated / 4, f"{counted:.0f} of {generated} tokens were counted"


def filter_is_not_bypassed(proxy):
    """The word that a filter in front of vLLM removes from chats never reaches the model."""
    generator = random.Random("filter")
    for _ in range(10):
        # The node asks the engine to tokenize a prompt only if the prompt is new.
        text = f"{model.text(generator, 400)} w{SECRET_TOKEN}"
        body = cases.body(cases.CHAT, tokens=1, messages=[dict(role="user", content=text)], return_token_ids=True)
        prompt = proxy.send(cases.post(cases.CHAT, body)).json()["prompt_token_ids"]
        assert SECRET_TOKEN not in prompt, "the model received the redacted word"
