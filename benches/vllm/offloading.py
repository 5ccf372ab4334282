"""Checks the predictions for host memory and a shared folder on real vLLM, also after resets and a restart."""

import argparse
import contextlib
import json
import random
import subprocess
import uuid
from pathlib import Path

import fleet
import model

COMPLETIONS = "/v1/completions"
TOKEN_BYTES = 512
# The cached part of a prompt. The KV cache has room for fewer than two prompts, and the host tier for four.
TOKENS = 1024
SMALL_CACHE = ["--kv-cache-memory-bytes", 1280 * TOKEN_BYTES, "--max-model-len", 1100]
HOST_BYTES = 4 * TOKENS * TOKEN_BYTES
rng = random.Random()


@contextlib.contextmanager
def tier_settings(secondary_tiers, host_bytes):
    """Gives the settings of an engine with a host tier, and then deletes the file that vLLM leaves behind."""
    engine_id = uuid.uuid4().hex
    tiers = dict(spec_name="HostTierSpec", spec_module_path="host_tier", cpu_bytes_to_use=host_bytes, secondary_tiers=secondary_tiers)
    connector = dict(kv_connector="OffloadingConnector", kv_role="kv_both", engine_id=engine_id, kv_connector_extra_config=tiers)
    try:
        yield fleet.Settings(["--kv-transfer-config", json.dumps(connector)], dict(fleet.NIXL_ENVIRONMENT))
    finally:
        for file in Path("/dev/shm").glob(f"vllm_offload_{engine_id}*"):
            file.unlink()


def engine_command(binary, node, *words):
    command = [binary, "ctl", "--admin", node["node"].removeprefix("http://"), "engine", *words]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


class Cache:
    """Compares the predictions for one engine with what it finds."""

    def __init__(self, engine, route_url):
        self.engine = engine
        self.route_url = route_url

    def predicted(self, body):
        answer = json.loads(fleet.call(self.route_url, body)[1])
        return None if answer["estimated"] else answer["matched_tokens"]

    def found(self, body):
        status, text = fleet.call(self.engine.url + COMPLETIONS, body)
        assert status == 200, text
        return json.loads(text)["usage"]["prompt_tokens_details"]["cached_tokens"]

    def fill(self, count):
        """Sends new prompts, and waits until the index has each."""
        bodies = []
        for _ in range(count):
            prompt = [rng.randrange(model.FIRST_WORD, model.TOOL_CALL) for _ in range(TOKENS + 8)]
            bodies.append(dict(model=fleet.MODEL, prompt=prompt, max_tokens=4))
            self.found(bodies[-1])
            self.wait_for(bodies[-1], TOKENS)
        return bodies

    def wait_for(self, body, tokens):
        fleet.wait_until(f"a prediction of {tokens} tokens", lambda: self.predicted(body) == tokens, seconds=60)

    def expect(self, case, body, predicted, found):
        self.wait_for(body, predicted)
        before = self.engine.prompt_tokens_by_source()["local_compute"]
        assert self.found(body) == found, case
        assert self.engine.prompt_tokens_by_source()["local_compute"] - before == len(body["prompt"]) - found, case
        print(f"ok {case}: {predicted} tokens predicted, {found} found", flush=True)


def check_host_memory(cache, reset_all):
    bodies = cache.fill(6)
    cache.expect("host memory", bodies[3], TOKENS, TOKENS)
    cache.expect("evicted from host memory", bodies[0], 0, 0)
    bodies = cache.fill(4)
    cache.engine.reset_cache()
    # An idle engine announces its reset only with its next step.
    cache.found(dict(model=fleet.MODEL, prompt=[5], max_tokens=1))
    cache.expect("host memory right after a reset", bodies[3], 0, TOKENS)
    cache.fill(2)
    cache.expect("host memory after a reset and an eviction", bodies[2], TOKENS, TOKENS)
    bodies = cache.fill(4)
    reset_all()
    cache.fill(2)
    cache.expect("host memory after ctl engine reset-cache", bodies[3], 0, 0)


def check_folder(cache, reset_all):
    bodies = cache.fill(7)
    cache.expect("folder", bodies[0], TOKENS, TOKENS)
    reset_all()
    cache.fill(1)
    cache.expect("folder after a reset", bodies[1], TOKENS, TOKENS)


def parse_options(parser):
    parser.add_argument("--prefixd", default=fleet.TARGET / "release/prefixd", help="the binary")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="of the prompts")
    options = parser.parse_args()
    print("seed", options.seed)
    rng.seed(options.seed)
    return options


def main():
    binary = parse_options(argparse.ArgumentParser(description=__doc__)).prefixd
    folder = fleet.new_folder()
    ports = [fleet.free_port(), fleet.free_port()]
    shared = dict(type="fs", root_dir=str(folder / "blocks"), enable_kv_events=True)

    @contextlib.contextmanager
    def engines():
        with tier_settings([], HOST_BYTES) as first, tier_settings([shared], HOST_BYTES) as second:
            for settings, port in zip([first, second], ports):
                settings.flags += SMALL_CACHE
                settings.port = port
            with fleet.engines(folder, [first, second]) as pool:
                yield pool

    with contextlib.ExitStack() as stack:
        with engines() as pool:
            route = f"127.0.0.1:{fleet.free_port()}"
            listed = [fleet.Engine(f"host={pool[0].url}"), fleet.Engine(f"disk={pool[1].url}")]
            node = stack.enter_context(fleet.prefixd(folder / "prefixd.log", binary, listed, ["--route-addr", route]))
            host = Cache(pool[0], f"http://{route}/v1/route?dry_run=true&pool=host")
            disk = Cache(pool[1], f"http://{route}/v1/route?dry_run=true&pool=disk")
            check_host_memory(host, lambda: engine_command(binary, node, "reset-cache", "--pool", "host"))
            check_folder(disk, lambda: engine_command(binary, node, "reset-cache", "--pool", "disk"))
            in_host = host.fill(2)[0]
            in_folder = disk.fill(2)[0]
        with engines():
            host.expect("host memory after a restart", in_host, 0, 0)
            disk.expect("folder that another process has written", in_folder, 0, TOKENS)
            disk.fill(2)
            disk.expect("the same blocks after their first use", in_folder, TOKENS, TOKENS)


if __name__ == "__main__":
    main()
