"""Requests to the Responses API, among them those that Codex sends."""

import json

from shape import (
    ANSWER,
    ARGUMENTS,
    AWKWARD_TEXT,
    DESCRIPTION,
    FOLLOW_UP,
    NOTE,
    QUESTION,
    RESPONSES,
    RESULT,
    RICH_SCHEMA,
    RULES,
    SCHEMA,
    THOUGHT,
    Json,
    Shape,
    message,
    parts,
)


def shape(name: str, *items: Json, **fields: object) -> Shape:
    """Without items, the input is a string."""
    return Shape(f"responses/{name}", RESPONSES, dict(input=items or QUESTION, store=False, **fields))


def said(role: str, *texts: str, **more: object) -> Json:
    return message(role, parts(*texts, kind="output_text" if role == "assistant" else "input_text"), type="message", **more)


def tool(name: str = "read", parameters: Json = SCHEMA, **more: object) -> Json:
    return dict(type="function", name=name, description=DESCRIPTION, parameters=parameters, **more)


def call(number: int = 1, **more: object) -> Json:
    return dict(type="function_call", call_id=f"call_000{number}", name="read", arguments=json.dumps(ARGUMENTS), **more)


def output(number: int = 1, content: object = RESULT, kind: str = "function_call_output") -> Json:
    return dict(type=kind, call_id=f"call_000{number}", output=content)


def output_message(*content: Json, status: str = "completed") -> Json:
    """An answer as a response has it."""
    return message("assistant", content, type="message", id="msg_1", status=status)


ASK, REPLY, ASK_AGAIN = said("user", QUESTION), said("assistant", ANSWER), said("user", FOLLOW_UP)
COMMENTARY = said("assistant", NOTE, phase="commentary")
OUTPUT_TEXT = dict(type="output_text", text=ANSWER, annotations=[])
REASONING = dict(type="reasoning", id="rs_1", summary=[], content=parts(THOUGHT, kind="reasoning_text"))
SUMMARY = dict(type="reasoning", summary=parts(THOUGHT, NOTE, kind="summary_text"), content=None, encrypted_content=None)
TOOLS = [tool()]
CUSTOM = dict(type="custom", name="apply_patch", description="Edits files.")
GRAMMAR = dict(type="grammar", syntax="lark", definition='start: "*** Begin Patch" /(.|\\n)+/')
CUSTOM_CALL = dict(type="custom_tool_call", call_id="call_0001", name="apply_patch", input=f"*** Begin Patch{AWKWARD_TEXT}")
NAMESPACE = dict(type="namespace", name="files", description="Tools for files.", tools=[tool(), tool("write", strict=False)])
SEARCH = dict(type="tool_search", execution="client", description="Finds tools.", parameters=SCHEMA)
SEARCH_CALL = dict(type="tool_search_call", call_id="call_0001", execution="client", arguments=ARGUMENTS)
SEARCH_OUTPUT = dict(type="tool_search_output", call_id="call_0001", execution="client", tools=[tool("write", defer_loading=True)])

SHAPES = [
    shape("string", instructions=RULES),
    shape("turns", message("user", QUESTION), message("assistant", ANSWER), message("user", FOLLOW_UP)),
    shape("parts", said("user", QUESTION, NOTE), said("assistant", ANSWER, NOTE), ASK_AGAIN),
    shape("developer", said("developer", NOTE, NOTE), said("user", NOTE), ASK, instructions=RULES),
    shape("later_developer", ASK, REPLY, said("developer", NOTE), ASK_AGAIN, instructions=RULES),
    shape("output_message", ASK, output_message(OUTPUT_TEXT, OUTPUT_TEXT), ASK_AGAIN),
    shape("refusal", ASK, output_message(dict(type="refusal", refusal="I can't help with that.")), ASK_AGAIN),
    shape("continued_answer", ASK, output_message(OUTPUT_TEXT, status="incomplete")),
    shape("reasoning", ASK, REASONING, REPLY, ASK_AGAIN),
    shape("reasoning_summary", ASK, SUMMARY, call(), output(), tools=TOOLS),
    shape("effort_high", reasoning=dict(effort="high", summary="auto")),
    shape("effort_none", reasoning=dict(effort="none")),
    shape("null_kwargs", chat_template_kwargs=dict(enable_thinking=None, thinking=None)),
    shape("tools", instructions=RULES, tools=[tool(strict=False), tool("search", RICH_SCHEMA, strict=True)]),
    shape("bare_tool", tools=[*TOOLS, dict(type="function", name="stop")]),
    shape("tool_choice_none", tools=TOOLS, tool_choice="none"),
    shape("web_search", tools=[*TOOLS, dict(type="web_search")]),
    shape("only_web_search", tools=[dict(type="web_search")]),
    shape("call", ASK, call(), output(), instructions=RULES, tools=TOOLS),
    shape("parallel_calls", ASK, REASONING, COMMENTARY, call(1), call(2), output(1), output(2), tools=TOOLS),
    shape("output_parts", ASK, call(), output(content=parts(RESULT, NOTE, kind="input_text")), tools=TOOLS),
    shape("custom_tool", tools=[*TOOLS, CUSTOM]),
    shape("custom_grammar", tools=[*TOOLS, dict(CUSTOM, format=GRAMMAR)]),
    shape("custom_call", ASK, CUSTOM_CALL, output(kind="custom_tool_call_output"), tools=[*TOOLS, CUSTOM]),
    shape("namespace", tools=[NAMESPACE]),
    shape("namespace_with_custom", tools=[dict(NAMESPACE, tools=[*TOOLS, CUSTOM])]),
    shape("namespace_call", ASK, call(namespace="files"), output(), tools=[NAMESPACE]),
    shape("defer_loading", tools=[*TOOLS, tool("write", defer_loading=True), SEARCH]),
    shape("tool_search_call", ASK, SEARCH_CALL, SEARCH_OUTPUT, tools=[*TOOLS, SEARCH]),
]
