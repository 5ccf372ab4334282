"""vLLM's renderer in this process, set up as `vllm launch render` does. It needs neither weights nor a GPU."""

# ruff: noqa: E402 - vLLM must be imported after the network is checked and its environment is set.
import asyncio
import contextlib
import functools
import json
import logging
import os
import socket
import sys
from collections.abc import Iterator
from pathlib import Path

from shape import CHAT, MESSAGES, RESPONSES

# vLLM may probe the addresses of cloud providers.
if [name for _, name in socket.if_nameindex()] != ["lo"]:
    sys.exit("vLLM must have no network but loopback. Use run.sh.")
os.environ.update(VLLM_NO_USAGE_STATS="1", HF_HUB_OFFLINE="1", TOKENIZERS_PARALLELISM="false")
# vLLM logs warnings and errors about many of the requests.
logging.disable()

from starlette.datastructures import State
from vllm import AsyncEngineArgs
from vllm.config import VllmConfig
from vllm.entrypoints.anthropic.protocol import AnthropicMessagesRequest
from vllm.entrypoints.common.cli_args import make_arg_parser
from vllm.entrypoints.launchers.render.app_state import init_render_app_state
from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionRequest
from vllm.entrypoints.openai.responses.protocol import ResponsesRequest
from vllm.entrypoints.serve.engine.protocol import ErrorResponse
from vllm.platforms import current_platform
from vllm.utils.argparse_utils import FlexibleArgumentParser

# Without a GPU, this build finds no platform, and its platform for CPUs requires kernels that the renderer doesn't use.
current_platform.device_type = "cpu"

# Without a parser, vLLM refuses tools. This one doesn't change prompts.
FLAGS = ["--enable-auto-tool-choice", "--tool-call-parser=hermes"]


class RefusedError(Exception):
    """vLLM answers the request with an error."""


class Engine:
    def __init__(self, runner: asyncio.Runner, state: State) -> None:
        self._runner = runner
        self._routes = {
            CHAT: (ChatCompletionRequest, state.serving_render.render_chat_request),
            MESSAGES: (AnthropicMessagesRequest, state.serving_render.render_messages_request),
            RESPONSES: (ResponsesRequest, state.serving_render.render_responses_request),
        }

    def render(self, path: str, body: str) -> list[int]:
        """Returns the token ids of a request's prompt."""
        request_class, handle = self._routes[path]
        try:
            response = self._runner.run(handle(request_class.model_validate(json.loads(body))))
        except ImportError:
            raise  # requirements.txt lacks a package.
        except Exception as error:
            # vLLM's server turns any exception into an error response.
            raise RefusedError(f"{type(error).__name__}: {error}") from error
        if isinstance(response, ErrorResponse):
            raise RefusedError(response.error.message)
        return response.token_ids


@functools.cache
def _parser() -> FlexibleArgumentParser:
    return make_arg_parser(FlexibleArgumentParser())


@contextlib.contextmanager
def start(model: Path) -> Iterator[Engine]:
    """Serves a model under the name of its folder."""
    arguments = _parser().parse_args([f"--model={model}", f"--served-model-name={model.name}", *FLAGS])
    config = VllmConfig(model_config=AsyncEngineArgs.from_cli_args(arguments).create_model_config())
    state = State()
    with asyncio.Runner() as runner:
        runner.run(init_render_app_state(config, state, arguments))
        try:
            yield Engine(runner, state)
        finally:
            state.online_renderer.renderer.shutdown()
