"""Checks on real vLLM that the token ids which the proxy passes on are used, and leave the responses unchanged."""

import argparse
import json
import random
import re
import sys

import fleet
import model

CHAT = "/v1/chat/completions"
MESSAGES = "/v1/messages"
RESPONSES = "/v1/responses"
ENGINE_FLAGS = ["--enable-auto-tool-choice", "--tool-call-parser", "hermes"]
# Fields that differ between any two responses.
VOLATILE = {"id", "call_id", "item_id", "created", "created_at", "completed_at", "system_fingerprint"}
TOOL = dict(name="search", description="w7 w8 w9")
SCHEMA = dict(type="object", properties={})
CHAT_TOOLS = [dict(type="function", function=TOOL | dict(parameters=SCHEMA))]
# Name, path, further fields, and whether the engine gets the ids.
CASES = [
    ("chat", CHAT, {}, True),
    ("stream", CHAT, dict(stream=True, stream_options=dict(include_usage=True), max_tokens=1), True),
    ("salt and token ids", CHAT, dict(cache_salt="salt", return_token_ids=True), True),
    ("chat with tools", CHAT, dict(tools=CHAT_TOOLS), True),
    ("tool call", CHAT, dict(tools=CHAT_TOOLS, allowed_token_ids=[model.TOOL_CALL], max_tokens=1), True),
    ("Messages", MESSAGES, dict(system="w5"), True),
    ("Messages with tools", MESSAGES, dict(tools=[TOOL | dict(input_schema=SCHEMA)]), True),
    ("Responses", RESPONSES, dict(instructions="w5"), True),
    ("Responses with tools", RESPONSES, dict(tools=[TOOL | dict(type="function", parameters=SCHEMA)]), True),
    ("text of the prompt", CHAT, dict(return_prompt_text=True), False),
    ("messages of a response", RESPONSES, dict(enable_response_messages=True), False),
    ("too many tokens", CHAT, dict(max_tokens=40_000, allowed_token_ids=[0]), False),
]
rng = random.Random()


def new_request(path):
    messages = [dict(role="user", content=model.text(rng, 400))]
    if path == RESPONSES:
        return dict(model=fleet.MODEL, temperature=0, input=messages, max_output_tokens=8)
    return dict(model=fleet.MODEL, temperature=0, messages=messages, max_tokens=8)


def without_volatile(fields):
    return {name: value for name, value in fields.items() if name not in VOLATILE}


def response(pool, url, body):
    """The status and the events of a response from empty caches."""
    for engine in pool:
        engine.reset_cache()
    status, text = fleet.call(url, body)
    events = re.findall(r"^data: ({.*)$", text, re.MULTILINE) or [text]
    return status, [json.loads(event, object_hook=without_volatile) for event in events]


def reused(node):
    metrics = fleet.call(node["http"] + "/metrics")[1]
    return int(re.search(r"^prefixd_route_tokenizations_reused_total (\d+)", metrics, re.MULTILINE)[1])


def check_case(pool, node, path, fields, gets_ids):
    # The node sends no ids before it follows the events, or if they arrive late on a busy machine.
    for _ in range(20):
        body = new_request(path) | fields
        before = reused(node)
        proxied = response(pool, node["proxy"] + path, body)
        direct = response(pool, pool[0].url + path, body)
        assert proxied == direct, (proxied, direct)
        if reused(node) > before:
            assert gets_ids and proxied[0] == 200, proxied
            return
        if not gets_ids:
            return
    raise AssertionError(f"the engine got no ids: {proxied}")


def check(folder, binary, pool):
    for path in (CHAT, MESSAGES, RESPONSES):
        body = new_request(path) | dict(kv_transfer_params=dict(prompt_token_ids=[5, 6, 7]))
        _, (answer,) = response(pool, pool[0].url + path, body)
        usage = answer["usage"]
        assert usage.get("prompt_tokens", usage.get("input_tokens")) == 3, f"{path} ignores the ids"
    with fleet.prefixd(folder / "prefixd.log", binary, pool) as node:
        for name, *case in CASES:
            check_case(pool, node, *case)
            print("ok", name, flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--prefixd", default=fleet.TARGET / "release/prefixd", help="the binary")
    options = parser.parse_args()
    folder = fleet.new_folder()
    with fleet.engines(folder, [fleet.Settings(ENGINE_FLAGS)] * 2) as pool:
        check(folder, options.prefixd, pool)
    for log in folder.glob("engine-*.log"):
        if "kv_transfer_params" in log.read_text():
            sys.exit(f"{log} has a warning about the ids")


if __name__ == "__main__":
    main()
