"""A shape of request, and the texts and schemas that the shapes of all APIs share."""

import dataclasses
import json
from typing import Any

type Json = dict[str, Any]

CHAT, MESSAGES, RESPONSES = "/v1/chat/completions", "/v1/messages", "/v1/responses"

# Every prompt has the name of its shape near its beginning, so that no case is answered from what the node remembers of another.
_NAME, _PADDING = "$name", "$padding"
RULES = f"{_NAME}: You maintain a small library. Be brief."
QUESTION = f"{_NAME}: Why does the build{_PADDING} fail since yesterday?"
DESCRIPTION = f"{_NAME}: Reads a file."
ANSWER = "A header is missing."
FOLLOW_UP = "How do I fix that?"
NOTE = "The user has opened main.c."
THOUGHT = "The log will name the cause."
RESULT = "main.c:1: config.h not found"
AWKWARD_TEXT = " \n Größe <b> & 'a' \"b\" \\ \t 日本語 🙂 \u2028 {{ c }}\r\n "

SCHEMA: Json = dict(type="object", properties=dict(path=dict(type="string", description="Name of the file.")), required=["path"])
RICH_SCHEMA: Json = {
    "$schema": "https://json-schema.org/draft/2020-12/schema",
    "type": "object",
    "properties": dict(
        pattern=dict(type="string", description="Größe <b> & 'a' \"b\""),
        mode=dict(type="string", description="What to list.", enum=["lines", "files"], default="lines"),
        limit=dict(type="number", description="Most results.", minimum=0.5, maximum=1e21, default=None),
        folders=dict(type="array", description="Where to search.", items=dict(type="string")),
        options=dict(type="object", description="Flags.", properties=dict(hidden=dict(type="boolean", default=False))),
    ),
    "required": ["pattern"],
    "additionalProperties": False,
}
UNION_SCHEMA: Json = dict(
    type="object", properties=dict(line=dict(type=["integer", "null"]), path=dict(anyOf=[dict(type="string"), dict(type="null")]))
)
ARGUMENTS: Json = dict(path="build.log")
RICH_ARGUMENTS: Json = dict(pattern=AWKWARD_TEXT, limit=2.0, folders=["a", "b"], options=dict(hidden=True, depth=None, share=1e-7))


@dataclasses.dataclass(frozen=True)
class Shape:
    name: str
    path: str
    fields: Json

    def body(self, model: str, padding: int = 0) -> str:
        """The request, with `padding` more bytes in its question."""
        text = json.dumps(dict(model=model, **self.fields), ensure_ascii=False)
        return text.replace(_NAME, self.name).replace(_PADDING, "." * padding)


def message(role: str, content: object, **more: object) -> Json:
    return dict(role=role, content=content, **more)


def parts(*texts: str, kind: str = "text") -> list[Json]:
    return [dict(type=kind, text=text) for text in texts]
