"""Checks pulls on two real vLLM with the tier p2p: after a drain, to a new engine, and from a frozen peer."""

import argparse
import concurrent.futures
import itertools
import json
import os
import re
import signal

import fleet
import model
from apis import CHAT, MESSAGES, RESPONSES
from offloading import COMPLETIONS, engine_command, parse_options, rng, tier_settings

TOKENS = 6000
# See docs/offload-caches.md.
DEADLINE_SECONDS = 6


class Conversation:
    def __init__(self, path, is_stream, tokens=TOKENS):
        self.path = path
        self.is_stream = is_stream
        self.messages = [dict(role="user", content=model.text(rng, tokens))]

    def body(self):
        body = dict(model=fleet.MODEL, temperature=0, stream=self.is_stream)
        if self.path == COMPLETIONS:
            return body | dict(prompt=" ".join(message["content"] for message in self.messages), max_tokens=4)
        if self.path == RESPONSES:
            return body | dict(input=self.messages, max_output_tokens=4)
        return body | dict(messages=self.messages, max_tokens=4)

    def send(self, url, **fields):
        """Returns the words of the answer."""
        status, text = fleet.call(url + self.path, self.body() | fields)
        assert status == 200 and not re.search(r'"error": ?{|remote_', text), text
        return re.findall(r"\bw\d+", text)

    def turn(self, url):
        self.messages += [dict(role=role, content=model.text(rng, 20)) for role in ("assistant", "user")]
        return self.send(url)


class Site:
    def __init__(self, binary, node, pool, log):
        self.binary = binary
        self.node = node
        self.proxy = node["proxy"]
        self.old, self.new = pool
        self.log = log

    def drain(self, engine):
        engine_command(self.binary, self.node, "drain", engine.url, "--deadline", "0s")

    def undrain(self, engine):
        engine_command(self.binary, self.node, "undrain", engine.url)

    def serve_only(self, engine):
        self.undrain(engine)
        self.drain(self.new if engine is self.old else self.old)

    def begin(self, paths):
        """Begins conversations on the old engine, with and without streams."""
        self.serve_only(self.old)
        conversations = [Conversation(*kind) for kind in itertools.product(paths, [False, True])]
        for conversation in conversations * 2:
            conversation.turn(self.proxy)
        return conversations

    def pulled_tokens(self):
        return self.new.prompt_tokens_by_source()["external_kv_transfer"]

    def records_with(self, field):
        records = [json.loads(line) for line in self.log.read_text().split("\n")[:-1]]
        return [record for record in records if record[field]]


def a_drained_engine_hands_its_conversations_over(site):
    conversations = site.begin([COMPLETIONS, CHAT, MESSAGES, RESPONSES])
    site.serve_only(site.new)
    for conversation in conversations:
        assert conversation.turn(site.proxy) == conversation.send(site.old.url)
    tokens = site.new.prompt_tokens_by_source()
    share = site.pulled_tokens() / sum(tokens.values())
    assert share >= 0.8, tokens
    print(f"ok drain: {share:.1%} of the prompt tokens were pulled", flush=True)


def a_new_engine_takes_conversations_from_a_busy_one(site, threads):
    conversations = site.begin([CHAT])
    before = site.pulled_tokens()
    long_prefill = threads.submit(Conversation(CHAT, True, 2 * TOKENS).turn, site.proxy)
    is_running = re.compile(r"^vllm:num_requests_running{.*} 1", re.MULTILINE).search
    fleet.wait_until("the long prefill", lambda: is_running(fleet.call(site.old.url + "/metrics")[1]))
    site.undrain(site.new)
    conversations[0].turn(site.proxy)
    long_prefill.result()
    assert site.pulled_tokens() - before >= TOKENS
    print("ok a new engine pulls from a busy one", flush=True)


def blocks_without_a_copy_are_not_pulled(site):
    conversation = Conversation(CHAT, False)
    conversation.send(site.old.url, kv_transfer_params=dict(max_offload_tokens=0))
    site.begin([CHAT])
    site.serve_only(site.new)
    requests = len(site.records_with("computed"))
    conversation.turn(site.proxy)
    fleet.wait_until("the record", lambda: any(site.new.url.endswith(one["engine"]) for one in site.records_with("computed")[requests:]))
    record = site.records_with("computed")[-1]
    assert not record["pull_source"] and record["computed"][0]["cause"] == "other_engine", record
    print("ok blocks without a copy in host memory aren't pulled", flush=True)


def a_frozen_peer_costs_only_the_deadline(site, threads):
    *conversations, later = site.begin([CHAT, RESPONSES])
    site.serve_only(site.new)
    # The HTTP server goes on, so the health check doesn't notice.
    os.killpg(site.old.process.pid, signal.SIGSTOP)
    os.kill(site.old.process.pid, signal.SIGCONT)
    list(threads.map(lambda conversation: conversation.turn(site.proxy), conversations))
    later.turn(site.proxy)
    fleet.wait_until("the records", lambda: len(site.records_with("failed_pull_source")) >= len(conversations), seconds=10)
    waits = [record["retry_us"] / 1e6 for record in site.records_with("failed_pull_source")]
    assert len(waits) == len(conversations) and max(waits) < DEADLINE_SECONDS, waits
    print(f"ok frozen peer: {len(waits)} requests were repeated after at most {max(waits):.1f} s", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--no-events", action="store_true", help="start the engines without KV cache events")
    options = parse_options(parser)
    folder = fleet.new_folder()
    log = folder / "access.log"

    def peer_settings():
        return tier_settings([dict(type="p2p", host="127.0.0.1", port=fleet.free_port(), num_threads=0)], 64 << 20)

    with peer_settings() as first, peer_settings() as second:
        first.has_events = second.has_events = not options.no_events
        with (
            concurrent.futures.ThreadPoolExecutor(4) as threads,
            fleet.engines(folder, [first, second]) as pool,
            fleet.prefixd(folder / "prefixd.log", options.prefixd, pool, ["--access-log", log]) as node,
        ):
            site = Site(options.prefixd, node, pool, log)
            a_drained_engine_hands_its_conversations_over(site)
            a_new_engine_takes_conversations_from_a_busy_one(site, threads)
            if not options.no_events:
                blocks_without_a_copy_are_not_pulled(site)
            a_frozen_peer_costs_only_the_deadline(site, threads)


if __name__ == "__main__":
    main()
