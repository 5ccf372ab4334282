"""Requests to Anthropic's Messages API, among them those that Claude Code sends."""

from shape import (
    ANSWER,
    ARGUMENTS,
    DESCRIPTION,
    FOLLOW_UP,
    MESSAGES,
    NOTE,
    QUESTION,
    RESULT,
    RICH_ARGUMENTS,
    RICH_SCHEMA,
    RULES,
    SCHEMA,
    THOUGHT,
    Json,
    Shape,
    message,
    parts,
)


def shape(name: str, *messages: Json, **fields: object) -> Shape:
    return Shape(f"messages/{name}", MESSAGES, dict(max_tokens=2048, messages=messages, **fields))


def tool(name: str = "read", schema: Json = SCHEMA, **more: object) -> Json:
    return dict(name=name, description=DESCRIPTION, input_schema=schema, **more)


def use(number: int = 1, arguments: Json = ARGUMENTS) -> Json:
    return dict(type="tool_use", id=f"toolu_00{number}", name="read", input=arguments)


def result(number: int = 1, content: object = RESULT, **more: object) -> Json:
    return dict(type="tool_result", tool_use_id=f"toolu_00{number}", content=content, **more)


def exchange(answer: list[Json], results: list[Json]) -> list[Json]:
    return [ASK, message("assistant", answer), message("user", results)]


ASK, REPLY, ASK_AGAIN = message("user", QUESTION), message("assistant", ANSWER), message("user", FOLLOW_UP)
THINKING = dict(type="thinking", thinking=THOUGHT, signature="c2lnbmVk")
BILLING_HEADER = "x-anthropic-billing-header: cc_version=2.1.0; cch=0a1b2;"
CACHED_RULES = dict(type="text", text=RULES, cache_control=dict(type="ephemeral"))
TOOLS = [tool()]
DEFERRED_TOOLS = [tool(), tool("write", defer_loading=True)]
TOOL_CHANGES = [
    dict(type="tool_addition", tool=dict(type="tool_reference", name="write")),
    dict(type="tool_addition", tool=dict(type="tool_definition", definition=tool("delete"))),
    dict(type="tool_removal", tool=dict(type="tool_reference", name="read")),
]

SHAPES = [
    shape("turns", ASK, REPLY, ASK_AGAIN, system=RULES),
    shape("blocks", message("user", parts(QUESTION, "", NOTE)), message("assistant", parts(ANSWER)), ASK_AGAIN),
    shape("system_blocks", ASK, system=[*parts(BILLING_HEADER), CACHED_RULES, *parts(NOTE)]),
    shape("last_system", ASK, message("system", NOTE), system=RULES),
    shape("later_system", ASK, message("system", parts(BILLING_HEADER, NOTE, NOTE)), REPLY, ASK_AGAIN, system=RULES),
    shape("later_system_with_tools", *exchange([use()], [result()]), message("system", NOTE), tools=TOOLS),
    shape("prefilled_answer", ASK, REPLY),
    shape("thinking_blocks", ASK, message("assistant", [THINKING, dict(type="redacted_thinking", data="eA=="), *parts(ANSWER)]), ASK_AGAIN),
    shape("thinking_enabled", ASK, thinking=dict(type="enabled", budget_tokens=1024)),
    shape("thinking_disabled", ASK, thinking=dict(type="disabled")),
    shape("thinking_between_tools", ASK, thinking=dict(type="between_tools"), output_config=dict(effort="high")),
    shape("thinking_adaptive", ASK, thinking=dict(type="adaptive"), output_config=dict(effort="medium")),
    shape("null_kwargs", ASK, chat_template_kwargs=dict(enable_thinking=None, thinking=None)),
    shape("tools", ASK, system=RULES, tools=[tool(), tool("search", RICH_SCHEMA, type="custom", strict=True)]),
    shape("schema_without_type", ASK, tools=[tool(schema=dict(properties=SCHEMA["properties"]))]),
    shape("bare_tool", ASK, tools=[*TOOLS, dict(name="stop", input_schema={})]),
    shape("no_tools", ASK, tools=[]),
    shape("tool_choice_none", ASK, tools=TOOLS, tool_choice=dict(type="none")),
    shape("defer_loading", ASK, tools=DEFERRED_TOOLS),
    shape("tool_reference", *exchange([use()], [result(content=[dict(type="tool_reference", tool_name="write")])]), tools=DEFERRED_TOOLS),
    shape("tool_changes", ASK, message("system", TOOL_CHANGES), tools=DEFERRED_TOOLS),
    shape("call", *exchange([THINKING, *parts(NOTE), use()], [result()]), system=RULES, tools=TOOLS),
    shape("parallel_calls", *exchange([use(1, RICH_ARGUMENTS), use(2, {})], [result(1), result(2, None, is_error=True)]), tools=TOOLS),
    shape("result_blocks_and_text", *exchange([use()], [result(content=parts(RESULT, NOTE)), *parts(FOLLOW_UP)]), tools=TOOLS),
]
