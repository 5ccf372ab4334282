"""Speed, memory and flags of the simulated engines."""

from typing import NamedTuple


class Settings(NamedTuple):
    """The fields up to `cache_tokens` are those of engines/simulator/src/model/profile.rs."""

    name: str  # For `prefixd replay --engine-model`.
    overhead_us: float
    weights_us: float
    token_us: float
    attention_us: float
    kv_read_us: float
    cache_tokens: int
    block_tokens: int
    context_tokens: int
    step_tokens: int = 2048
    max_running: int = 256
    policy: str = "priority"
    async_scheduling: bool = True
    long_prefill_token_threshold: int = 0
    speed: float = 1

    @property
    def cache_blocks(self):
        return self.cache_tokens // self.block_tokens

    def prefill_seconds(self, tokens):
        """Time to compute a whole prompt, without the fixed time of the steps."""
        return tokens * (self.token_us + self.attention_us * tokens / 2) / 1e6


SMALL = Settings("race", 15_000, 0, 100, 0, 0.1, cache_tokens=262_144, block_tokens=16, context_tokens=65_536)
# Llama 3.1 70B on eight H100s. The small engine's cache would hold two prompts of a coding agent.
LARGE = Settings(
    "70b", 4_000, 8_100, 39.7, 0.000_95, 0.02, cache_tokens=1_280_000, block_tokens=64, context_tokens=270_336
)


def settings_for(workload):
    if workload == "reasoning":
        return SMALL._replace(cache_tokens=49_152, context_tokens=32_768)
    return LARGE if workload == "coding" else SMALL


def speed_of(workload, engine):
    return 0.5 if workload == "two-speeds" and engine % 2 else 1
