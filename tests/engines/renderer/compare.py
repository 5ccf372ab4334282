"""Reports vLLM's prompts of one model as cached, and asks `Choose` for their requests."""

import dataclasses
import enum
import sys
import time

import models
from engine import Engine, RefusedError
from prefixd import Client
from shape import Shape

BLOCK_TOKENS = 16


class Verdict(enum.StrEnum):
    FOUND = enum.auto()
    """The answer is exact and right."""
    ESTIMATE = enum.auto()
    """The node doesn't call its answer exact."""
    REFUSED = enum.auto()
    """vLLM has no prompt for the request, so no answer is wrong."""
    WRONG = enum.auto()
    """The node calls a wrong answer exact."""


@dataclasses.dataclass(frozen=True)
class Outcome:
    template: str
    shape: str
    verdict: Verdict
    detail: str = ""


@dataclasses.dataclass(frozen=True)
class Case:
    shape: Shape
    body: str
    tokens: list[int]


def _render(engine: Engine, model: str, shape: Shape) -> Case:
    """Pads the prompt to one token more than whole blocks. `Choose` sees neither a partial block nor the last token."""
    padding = (1 - len(engine.render(shape.path, shape.body(model)))) % BLOCK_TOKENS
    body = shape.body(model, padding)
    return Case(shape, body, engine.render(shape.path, body))


def _wait_until_found(client: Client, model: str, tokens: list[int]) -> None:
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        with client.choose(token_ids=tokens, model=model) as choice:
            if choice.is_exact and choice.cached_tokens == _reusable(tokens):
                return
        time.sleep(0.05)
    sys.exit(f"{model}: the node doesn't find the token ids that were reported")


def _reusable(tokens: list[int]) -> int:
    return (len(tokens) - 1) // BLOCK_TOKENS * BLOCK_TOKENS


def _judge(client: Client, case: Case) -> tuple[Verdict, str]:
    with client.choose(case.body, case.shape.path) as choice:
        if choice.error or choice.engine is None:
            sys.exit(f"{case.shape.name}: Choose failed: {choice.error or choice.reason}")
    is_right = (choice.prompt_tokens, choice.cached_tokens) == (len(case.tokens), _reusable(case.tokens))
    if not choice.is_exact:
        return Verdict.ESTIMATE, "the counts are right" if is_right else ""
    if is_right:
        return Verdict.FOUND, ""
    # The API doesn't tell the node's tokens, but they differ from vLLM's within the first block that it didn't find.
    # They may differ earlier if that block isn't past the shape's name, because they can match the prompt of another case.
    start, end = choice.cached_tokens, choice.cached_tokens + BLOCK_TOKENS
    before, block, after = map(models.decode, (case.tokens[:start][-40:], case.tokens[start:end], case.tokens[end:][:40]))
    excerpt = f"{before}⟦{block}⟧{after}"
    return Verdict.WRONG, f"{choice.prompt_tokens} tokens instead of {len(case.tokens)}, differing at the latest in vLLM's {excerpt!r}"


def render_cases(engine: Engine, model: str, shapes: list[Shape]) -> tuple[list[Case], list[Outcome]]:
    """Returns the cases that have a prompt, and vLLM's refusals of the other shapes."""
    cases, refusals = [], []
    for shape in shapes:
        try:
            cases.append(_render(engine, model, shape))
        except RefusedError as error:
            refusals.append(Outcome(model, shape.name, Verdict.REFUSED, repr(str(error)[:200])))
    return cases, refusals


def judge_cases(client: Client, model: str, cases: list[Case]) -> list[Outcome]:
    if not cases:
        return []
    with client.report_engine(model, model, block_tokens=BLOCK_TOKENS, engine="vllm") as reporter:
        for case in cases:
            reporter.add_tokens(case.tokens)
        reporter.flush()
        _wait_until_found(client, model, cases[-1].tokens)
        for case in cases:
            # A node calls no answer exact before it has found a prompt of the same API.
            _judge(client, case)
        return [Outcome(model, case.shape.name, *_judge(client, case)) for case in cases]
