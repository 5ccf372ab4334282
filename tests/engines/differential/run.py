"""Checks on a real engine that a request through prefixd equals the same request sent directly.

Install the engine with `tests/engines/install.sh --ENGINE`, and run this script with
`target/engines/ENGINE/bin/python`. It prints the checks that fail, and exits with status 1 if there are any.
"""

import argparse
import contextlib
import http.client
import sys
import textwrap
from pathlib import Path

# For `fleet` and `model`.
sys.path.append(str(Path(__file__).resolve().parents[3] / "benches/vllm"))

import aborts
import cases
import checks
import fleet
import servers
from client import Client

# These engines can publish KV cache events, list their routes, and may send several tokens in one event.
PYTHON_ENGINES = ("vllm", "sglang")


class Suite:
    """Runs the checks on one engine, and counts their results."""

    def __init__(self, options, folder, url):
        self.options = options
        self.engine = options.engine
        self.folder = folder
        self.direct = Client(url)
        self.passed = 0
        self.failed = 0

    def check(self, name, function, *arguments):
        """Runs one check. A failure doesn't stop the other checks."""
        try:
            function(*arguments)
        except (AssertionError, RuntimeError, OSError, http.client.HTTPException) as error:
            self.failed += 1
            print(f"FAIL {name}\n{textwrap.indent(str(error), '    ')}", flush=True)
        else:
            self.passed += 1

    def node(self, name, url, has_key=False):
        """Starts a node for a group of checks."""
        print(f"== {name}", flush=True)
        return servers.node(self.folder / f"{name}.log", self.options.prefixd, url, self.options.has_events, has_key)

    def check_proxy(self, proxy):
        """Runs the checks that apply both with and without a key."""
        merges_tokens = self.engine in PYTHON_ENGINES
        for request in (*cases.common(self.engine), *cases.SPECIFIC[self.engine]()):
            # With a key, the proxy sets the id of a response to record its owner.
            if proxy.key and request.path == cases.RESPONSES and request.label.startswith("request_id"):
                continue
            self.check(request, checks.same_response, self.direct, proxy, request, merges_tokens)
        for route in checks.ADMINISTRATIVE_ROUTES[self.engine]:
            self.check(route, checks.is_refused, proxy, route, 403, "path_not_allowed")
        # `routes_are_classified` relies on these two errors.
        self.check("unknown path", checks.is_refused, proxy, "POST /no/such/path", 404, "unknown_path")
        self.check("unknown method", checks.is_refused, proxy, f"PATCH {cases.CHAT}", 405, "method_not_allowed")
        if self.engine in PYTHON_ENGINES:
            self.check("unclassified routes", checks.routes_are_classified, self.direct, proxy)
        if self.engine == "sglang":
            for attack in aborts.attacks():
                self.check(f"abort by {attack}", aborts.fails_through_proxy, self.direct, proxy, attack)

    def run(self):
        """Runs all checks."""
        if self.engine == "sglang":
            for attack in aborts.attacks():
                self.check(f"direct abort by {attack}", aborts.succeeds_directly, self.direct, attack)
        with self.node("open", self.direct.url) as node:
            self.check_proxy(node.proxy)
        with self.node("with-key", self.direct.url, has_key=True) as node:
            # These checks come first because the node counts the tokens of a request some time after its end.
            for api in (cases.CHAT, cases.COMPLETIONS):
                self.check(f"output tokens of {api}", checks.stream_is_counted, self.direct, node, api)
            self.check_proxy(node.proxy)
        if self.engine == "vllm":
            with servers.redacting_filter(self.direct, f"w{checks.SECRET_TOKEN}", "w2") as url:
                with self.node("with-filter", url) as node:
                    self.check("redaction", checks.filter_is_not_bypassed, node.proxy)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("engine", choices=cases.SPECIFIC)
    parser.add_argument("--prefixd", default=fleet.TARGET / "release/prefixd", help="the binary")
    parser.add_argument("--no-events", action="store_true", help="run vLLM or SGLang without KV cache events")
    parser.add_argument("--url", help="use an engine that already runs with the settings of servers.py")
    options = parser.parse_args()
    options.has_events = options.engine in PYTHON_ENGINES and not options.no_events
    folder = fleet.new_folder()
    with contextlib.ExitStack() as stack:
        url = options.url or stack.enter_context(servers.engine(folder, options.engine, options.has_events))
        suite = Suite(options, folder, url)
        suite.run()
    print(f"{suite.passed} passed, {suite.failed} failed")
    sys.exit(1 if suite.failed else 0)


if __name__ == "__main__":
    main()
