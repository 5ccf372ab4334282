"""Requests to the Chat Completions API."""

import json

from shape import (
    ANSWER,
    ARGUMENTS,
    AWKWARD_TEXT,
    CHAT,
    DESCRIPTION,
    FOLLOW_UP,
    NOTE,
    QUESTION,
    RESULT,
    RICH_ARGUMENTS,
    RICH_SCHEMA,
    RULES,
    SCHEMA,
    THOUGHT,
    UNION_SCHEMA,
    Json,
    Shape,
    message,
    parts,
)


def shape(name: str, *messages: Json, **fields: object) -> Shape:
    return Shape(f"chat/{name}", CHAT, dict(messages=messages, **fields))


def tool(name: str = "read", parameters: Json = SCHEMA, **more: object) -> Json:
    return dict(type="function", function=dict(name=name, description=DESCRIPTION, parameters=parameters, **more))


def call(number: int = 1, name: str = "read", arguments: str = json.dumps(ARGUMENTS)) -> Json:
    return dict(id=f"call_000{number}", type="function", function=dict(name=name, arguments=arguments))


def calls(*items: Json, content: object = None, **more: object) -> Json:
    return message("assistant", content, tool_calls=items, **more)


def result(number: int = 1, content: object = RESULT, **more: object) -> Json:
    return message("tool", content, tool_call_id=f"call_000{number}", **more)


SYSTEM = message("system", RULES)
ASK, REPLY, ASK_AGAIN = message("user", QUESTION), message("assistant", ANSWER), message("user", FOLLOW_UP)
TOOLS = [tool()]
REFUSAL = "I can't help with that."

SHAPES = [
    shape("question", ASK),
    shape("turns", SYSTEM, ASK, REPLY, ASK_AGAIN),
    shape("awkward_text", message("user", QUESTION + AWKWARD_TEXT), message("assistant", AWKWARD_TEXT), message("user", AWKWARD_TEXT)),
    shape("one_part", message("user", parts(QUESTION))),
    shape("two_parts", message("user", parts(QUESTION, NOTE))),
    shape("parts_in_all_roles", message("system", parts(RULES, NOTE)), ASK, message("assistant", parts(ANSWER, NOTE)), ASK_AGAIN),
    shape("empty_part", message("user", parts("", QUESTION, ""))),
    shape("strings_as_parts", message("user", [QUESTION, NOTE])),
    shape("part_with_more_fields", message("user", [dict(type="text", text=QUESTION, cache_control=dict(type="ephemeral"))])),
    shape("empty_contents", message("system", ""), ASK, message("assistant", ""), message("user", [])),
    shape("null_content", ASK, message("assistant", None), ASK_AGAIN),
    shape("names", message("user", QUESTION, name="ada"), message("assistant", ANSWER, name="helper"), ASK_AGAIN),
    shape("developer", message("developer", RULES), ASK),
    shape("system_and_developer", SYSTEM, message("developer", parts(NOTE, NOTE)), ASK),
    shape("later_developer", SYSTEM, ASK, REPLY, message("developer", NOTE), ASK_AGAIN),
    shape("later_system", SYSTEM, ASK, REPLY, message("system", NOTE), ASK_AGAIN),
    shape("refusal_part", ASK, message("assistant", [dict(type="refusal", refusal=REFUSAL)]), ASK_AGAIN),
    shape("refusal_field", ASK, message("assistant", None, refusal=REFUSAL), ASK_AGAIN),
    shape("echoed_response", ASK, message("assistant", ANSWER, refusal=None, annotations=[], tool_calls=[], reasoning=None), ASK_AGAIN),
    shape("reasoning", ASK, message("assistant", ANSWER, reasoning=THOUGHT), ASK_AGAIN),
    shape("reasoning_content", ASK, message("assistant", ANSWER, reasoning_content=THOUGHT), ASK_AGAIN),
    shape("thinking_part", ASK, message("assistant", [dict(type="thinking", thinking=THOUGHT), *parts(ANSWER)]), ASK_AGAIN),
    shape("think_tags", ASK, message("assistant", f"<think>\n{THOUGHT}\n</think>\n\n{ANSWER}"), ASK_AGAIN),
    shape("effort_high", ASK, reasoning_effort="high"),
    shape("effort_none", ASK, reasoning_effort="none"),
    shape("kwargs", ASK, chat_template_kwargs=dict(enable_thinking=False, thinking=False)),
    shape("null_kwargs", ASK, chat_template_kwargs=dict(enable_thinking=None, thinking=None, reasoning_effort=None)),
    shape("kwargs_and_effort", ASK, reasoning_effort="none", chat_template_kwargs=dict(enable_thinking=True, reasoning_effort="low")),
    shape("no_generation_prompt", ASK, REPLY, add_generation_prompt=False),
    shape("continued_answer", ASK, REPLY, add_generation_prompt=False, continue_final_message=True),
    shape("documents", ASK, documents=[dict(title="Log", text=RESULT)]),
    shape("response_format", ASK, response_format=dict(type="json_schema", json_schema=dict(name="file", schema=SCHEMA))),
    shape("tools", SYSTEM, ASK, tools=[tool(), tool("search", RICH_SCHEMA)]),
    shape("union_types", ASK, tools=[tool(parameters=UNION_SCHEMA)]),
    shape("bare_tool", ASK, tools=[*TOOLS, dict(type="function", function=dict(name="stop"))]),
    shape("reordered_tool", ASK, tools=[dict(function=dict(parameters=SCHEMA, description=DESCRIPTION, name="read"), type="function")]),
    shape("strict_tool", ASK, tools=[tool(strict=True)]),
    shape("defer_loading", ASK, tools=[*TOOLS, tool("write", defer_loading=True), dict(tool("delete"), defer_loading=True)]),
    shape("tool_choice_none", ASK, tools=TOOLS, tool_choice="none"),
    shape("named_tool_choice", ASK, tools=[*TOOLS, tool("write")], tool_choice=dict(type="function", function=dict(name="write"))),
    shape("call", SYSTEM, ASK, calls(call()), result(), tools=TOOLS),
    shape("call_with_reasoning", ASK, calls(call(), content=NOTE, reasoning=THOUGHT), result(name="read"), tools=TOOLS),
    shape("parallel_calls", ASK, calls(call(1), call(2)), result(1), result(2), REPLY, ASK_AGAIN, tools=TOOLS),
    shape("rich_arguments", ASK, calls(call(arguments=json.dumps(RICH_ARGUMENTS))), result(), tools=[tool(parameters=RICH_SCHEMA)]),
    shape("empty_arguments", ASK, calls(call(arguments="")), result(content=""), tools=TOOLS),
    shape("broken_arguments", ASK, calls(call(arguments='{"path": "bui')), result(), tools=TOOLS),
    shape("result_parts", ASK, calls(call()), result(content=parts(RESULT, NOTE)), tools=TOOLS),
]
