"""Compares two responses, apart from what also differs between two direct requests."""

import json
import math
import re

IGNORED_HEADER = re.compile(r"connection|keep-alive|transfer-encoding|content-length|date|x-request-id|x-prefixd-.*")
TIME_FIELD = re.compile(r"created|.*_(at|ts|time|ms|duration|latency|queue|throughput|per_second)")
# SGLang omits these durations if rounding makes one of them negative.
OPTIONAL_TIME_FIELDS = ("before_queue", "after_prefill")
ID_FIELD = re.compile(r"id|.*_id")
# A UUID, a long random word, or the number that Ollama appends. The rest of an id is compared.
RANDOM_PART = re.compile(r"[0-9a-f]{8}-[0-9a-f-]{27}|[0-9A-Za-z]{16,}|(?<=[-_])\d+$")
# The fields of an event that hold newly generated text.
TEXT_FIELDS = {"content", "text", "delta"}
ABSENT = "<absent>"


class NotMergeable(Exception):
    """Two events differ in more than their text."""


def mask(fields):
    """Replaces the times and random ids of a JSON object with placeholders."""
    for name in OPTIONAL_TIME_FIELDS:
        fields.pop(name, None)
    for name, value in fields.items():
        if TIME_FIELD.fullmatch(name):
            fields[name] = "<time>"
        elif ID_FIELD.fullmatch(name) and isinstance(value, str):
            fields[name] = RANDOM_PART.sub("<random>", value)
    return fields


def parse(text):
    """Returns the masked value of a JSON text. Any other text is returned unchanged."""
    try:
        return json.loads(text, object_hook=mask)
    except ValueError:
        return text


def parse_event(text):
    """Splits a server-sent event into its data and the lines before the data."""
    head, _, data = text.partition("data: ")
    return dict(head=head, data=parse(data))


def merge(first, second, name=""):
    """Returns the single event that an engine could have sent in place of two consecutive events."""
    if isinstance(first, dict) and isinstance(second, dict) and first.keys() <= second.keys():
        return {key: merge(first.get(key), value, key) for key, value in second.items()}
    if isinstance(first, list) and isinstance(second, list) and len(first) == len(second):
        return [merge(*pair) for pair in zip(first, second)]
    if name in TEXT_FIELDS and isinstance(first, str) and isinstance(second, str):
        return first + second
    # Only the last event has fields such as `finish_reason`.
    if first is None or first == second:
        return second
    raise NotMergeable


def merge_tokens(events):
    """Merges consecutive events with text, as vLLM and SGLang do when they generate faster than they send."""
    merged = []
    for position, event in enumerate(events):
        # The offset from the position doesn't depend on merging, and still shows a lost event.
        if isinstance(event["data"], dict) and "sequence_number" in event["data"]:
            event["data"]["sequence_number"] -= position
        try:
            combined = merge(merged[-1], event) if merged else event
        except NotMergeable:
            combined = event
        if combined == event:
            merged.append(event)
        else:
            merged[-1] = combined
    return merged


def comparable(response, merges_tokens):
    """Returns the parts of a response that must not depend on whether it has passed through the proxy."""
    names = [name.lower() for name in response.headers]
    headers = {name: response.headers.get_all(name) for name in names if not IGNORED_HEADER.fullmatch(name)}
    content_type = response.headers.get_content_type()
    if content_type == "text/event-stream":
        body = [parse_event(text) for text in response.text.split("\n\n")]
        if merges_tokens:
            body = merge_tokens(body)
    elif content_type == "application/x-ndjson":
        body = [parse(line) for line in response.text.split("\n")]
    else:
        body = parse(response.text)
    return dict(status=response.status, headers=headers, body=body)


def differences(direct, proxied, path=""):
    """Yields a description of each difference between two values."""
    if isinstance(direct, list) and isinstance(proxied, list):
        direct = dict(enumerate(direct))
        proxied = dict(enumerate(proxied))
    if isinstance(direct, dict) and isinstance(proxied, dict):
        for key in direct | proxied:
            yield from differences(direct.get(key, ABSENT), proxied.get(key, ABSENT), f"{path}/{key}")
        return
    # The rounding of probabilities depends on the batch.
    if isinstance(direct, float) and isinstance(proxied, float) and math.isclose(direct, proxied, abs_tol=1e-4):
        return
    if direct != proxied:
        yield f"{path}: direct {direct!r:.200}, proxied {proxied!r:.200}"
