"""Requests in the APIs of the engines, and their responses in a form that can be compared."""

import json
import random
import re

import fleet
import model

CHAT = "/v1/chat/completions"
MESSAGES = "/v1/messages"
RESPONSES = "/v1/responses"
# Fields that differ between any two responses.
VOLATILE = {"id", "call_id", "item_id", "created", "created_at", "completed_at", "system_fingerprint"}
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
