"""The sorted prompts of the chooser, compared with a search of all prompts."""

import itertools
from bisect import insort

from prefixd._prompts import BLOCK_TOKENS, hash_blocks, leading_tokens


def test_the_neighbours_give_the_same_result_as_all_prompts() -> None:
    shapes = [shape for length in range(6) for shape in itertools.product((1, 2), repeat=length)]
    earlier: list[tuple[int, ...]] = []
    prompts: list[bytes] = []
    for step in range(200):
        shape = shapes[step * step * 7 % len(shapes)]
        prompt = hash_blocks([token for token in shape for _ in range(BLOCK_TOKENS)] + [step])
        for min_count in (1, 4):
            counts = [sum(other[:length] == shape[:length] for other in earlier) for length in range(1, len(shape) + 1)]
            assert leading_tokens(prompt, prompts, min_count) == BLOCK_TOKENS * sum(count >= min_count for count in counts)
        earlier.append(shape)
        insort(prompts, prompt)
