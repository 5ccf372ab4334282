"""Checks that a client of SGLang can't abort the requests of other clients through the proxy.

When a client disconnects, SGLang aborts all requests whose id starts with the id of that client's request. A client can
choose its id, and the ids of all requests in the Responses API start with `resp_`.
"""

import json

import fleet
from cases import CHAT, COMPLETIONS, RESPONSES, body, post
from client import Request

# A request of this length runs until it is aborted.
TOKENS = 7000


def attacks(prefix="resp_"):
    """Yields a long request for each way to choose an id."""
    for api in (CHAT, COMPLETIONS):
        yield post(api, body(api, TOKENS, stream=True, rid=prefix), "rid")
    yield post("/invocations", body(CHAT, TOKENS, stream=True, rid=prefix), "rid")
    yield post(RESPONSES, body(RESPONSES, TOKENS, stream=True, request_id=prefix), "request_id")
    parameters = dict(sampling_params=dict(temperature=0, max_new_tokens=TOKENS))
    generate = parameters | dict(text="red", stream=True)
    for method in ("POST", "PUT"):
        yield Request(method, "/generate", generate | dict(rid=prefix), label="rid")
    yield post("/generate", generate, "x-override-rid", headers={"x-override-rid": prefix})
    vertex = dict(instances=[dict(text="red")], parameters=parameters | dict(rid=[prefix]))
    yield post("/vertex_generate", vertex, "parameters.rid")


def running_requests(direct):
    """Returns the number of requests that the engine is generating tokens for."""
    return direct.get("/v1/loads").json()["loads"][0]["num_running_reqs"]


def aim(attack, stream):
    """Returns the attack with a prefix of the id in the first event of `stream`.

    SGLang repeats an abort two seconds after a disconnect, so consecutive attacks must use different ids.
    """
    assert stream.status == 200, stream.read()
    data = next(line for line in stream if line.startswith(b"data: "))
    victim_id = json.loads(data.removeprefix(b"data: "))["response"]["id"]
    return next(aimed for aimed in attacks(victim_id[:-1]) if str(aimed) == str(attack))


def aborts_victim(direct, client, attack):
    """Starts a long stream, sends `attack` and disconnects. Returns true if this has aborted the stream."""

    def wait_for(what, *counts):
        fleet.wait_until(what, lambda: running_requests(direct) in counts, seconds=20)

    wait_for("an idle engine", 0)
    with client.begin(post(RESPONSES, body(RESPONSES, TOKENS, stream=True))) as victim:
        stream = victim.getresponse()
        wait_for("the start of the victim's request", 1)
        with client.begin(aim(attack, stream)):
            wait_for("the start of the attacker's request", 2)
        # The engine aborts all matching requests in the same step.
        wait_for("the abort", 0, 1)
        if running_requests(direct) == 1:
            return False
        rest = stream.read().decode()
        assert "abort" in rest.lower(), f"the victim's stream ended for another reason: {rest[-500:]}"
        return True


def succeeds_directly(direct, attack):
    """The attack works without the proxy. Otherwise, its failure through the proxy would prove nothing."""
    assert aborts_victim(direct, direct, attack), "the engine didn't abort the victim's stream"


def fails_through_proxy(direct, proxy, attack):
    """Through the proxy, a disconnect aborts only the attacker's own request."""
    assert not aborts_victim(direct, proxy, attack), "the victim's stream was aborted"
