"""What is reported when, without a cluster."""

import random
from collections.abc import Callable

import prefixd
from prefixd._cached_blocks import HEARTBEAT_S, CachedBlocks
from prefixd._proto import engine_pb2 as engine_pb
from prefixd._proto import inferencecache_pb2 as pb

T1 = prefixd.CacheTier.T1


def registered() -> CachedBlocks:
    blocks = CachedBlocks("t", "m", pb.RegisteredReplica(replica_id="r", block_tokens=16, hash_scheme="s"))
    register(blocks, 5)
    return blocks


def register(blocks: CachedBlocks, epoch: int) -> None:
    request = blocks.registration()
    assert request.new_cache
    assert request.registration_id > 0
    blocks.registered(engine_pb.RegisterResponse(epoch=epoch))


def added(report: engine_pb.ReportRequest) -> list[tuple[bytes, int]]:
    return [(entry.prefix_hash, entry.token_count) for entry in report.update.prefixes]


def test_a_program_that_seeds_random_gets_a_new_registration_id_at_each_start() -> None:
    state = random.getstate()
    first = registered().registration()
    random.setstate(state)
    assert registered().registration().registration_id != first.registration_id


def test_a_report_has_the_net_change_of_each_block() -> None:
    blocks = registered()
    blocks.add("", [b"a", b"b", b"c"], 16, T1)
    blocks.remove("", [b"b", b"unknown"])
    report = blocks.report(0)
    assert (report.epoch, report.sequence, added(report)) == (5, 1, [(b"a", 16), (b"c", 48)])
    assert [list(removed.prefix_hashes) for removed in report.removed] == [[b"b"]]
    blocks.remove("", [b"a"])
    blocks.add("", [b"a"], 16, prefixd.CacheTier.T2)
    report = blocks.report(0)
    assert (report.sequence, added(report), len(report.removed)) == (2, [(b"a", 16)], 0)
    assert report.update.prefixes[0].tier == pb.CACHE_TIER_T2


def test_changes_are_committed_when_all_of_them_were_accepted() -> None:
    blocks = registered()
    many = [number.to_bytes(8, "big") for number in range(20_000)]
    blocks.add("", many, 16, T1)
    changes, reports = blocks.changes, 0
    while blocks.committed < changes:
        assert blocks.wait_s(0) == 0
        report = blocks.report(0)
        assert report.ByteSize() <= 256 << 10, "the limit of the node"
        blocks.accepted(engine_pb.ReportResponse(), 0)
        reports += 1
    assert 2 < reports < 20
    assert blocks.wait_s(0) == HEARTBEAT_S


def test_all_blocks_are_reported_to_a_cluster_that_forgot_the_engine() -> None:
    blocks = registered()
    blocks.add("", [b"a", b"b"], 16, T1)
    blocks.report(0)
    blocks.accepted(engine_pb.ReportResponse(), 0)
    blocks.add("", [b"c"], 16, T1)
    blocks.report(0)
    blocks.unregistered()
    register(blocks, 9)
    report = blocks.report(0)
    assert (report.epoch, report.sequence) == (9, 1)
    assert [block_hash for block_hash, _ in added(report)] == [b"a", b"b", b"c"]
    blocks.accepted(engine_pb.ReportResponse(), 0)
    assert blocks.committed == blocks.changes


def test_an_empty_cache_is_reported_before_its_new_blocks() -> None:
    blocks = registered()
    blocks.add("lora", [b"a"], 16, T1)
    blocks.clear()
    blocks.add("lora", [b"b"], 16, T1)
    report = blocks.report(0)
    assert (report.cleared, added(report), report.update.prefixes[0].adapter_id) == (True, [(b"b", 16)], "lora")
    assert not blocks.report(0).cleared


def test_statistics_are_sent_at_once() -> None:
    blocks = registered()
    blocks.report(0)
    assert blocks.wait_s(0) == HEARTBEAT_S
    blocks.set_stats(prefixd.ReplicaStats(pressure=0.5, waiting_requests=0))
    assert blocks.wait_s(0) == 0
    stats = blocks.report(0).update.stats
    assert (stats.pressure, stats.waiting_requests, stats.HasField("running_requests")) == (0.5, 0, False)


def test_each_heartbeat_has_the_latest_statistics() -> None:
    blocks = registered()
    now = 0.0
    for pressure in (0.25, 0.5):
        blocks.set_stats(prefixd.ReplicaStats(pressure=pressure))
        for wait_s in (0, HEARTBEAT_S, HEARTBEAT_S):
            assert blocks.wait_s(now) == wait_s
            now += wait_s
            assert blocks.report(now).update.stats.pressure == pressure


def test_a_prompt_is_repeated_after_each_loss() -> None:
    for parent in (b"a", b""):
        blocks = registered()
        blocks.add("", [b"a"], 16, T1)
        blocks.add("", [b"b"], 32, T1, parent)
        for second, (expected, entries) in enumerate([(2, 1), (0, 1), (2, 1), (0, 1), (0, 1), (0, 2), (0, 1), (0, 1), (2, 2)]):
            assert len(added(blocks.report(second))) == expected
            blocks.accepted(engine_pb.ReportResponse(entries=entries), second)


def test_ancestors_are_reported_once_in_each_period() -> None:
    blocks = registered()
    blocks.add("", [b"a"], 16, T1)
    blocks.report(0)
    blocks.add("", [b"b"], 32, T1, b"a")
    blocks.accepted(engine_pb.ReportResponse(period=2), 0)
    report = blocks.report(0)
    assert (report.period, sorted(added(report))) == (2, [(b"a", 16), (b"b", 32)])
    blocks.add("", [b"c"], 48, T1, b"b")
    assert added(blocks.report(0)) == [(b"b", 32), (b"c", 48)]


def test_a_block_follows_its_parent_unless_that_would_change_the_parent() -> None:
    cases: list[tuple[Callable[[CachedBlocks], None], list[int]]] = [
        (lambda _: None, [32, 48, 64]),
        (lambda blocks: blocks.remove("", [b"b"]), [48, 64]),
        (lambda blocks: blocks.add("", [b"a", b"b"], 16, prefixd.CacheTier.T2), [48, 64]),
        (lambda blocks: blocks.accepted(engine_pb.ReportResponse(period=2), 0), [16, 32, 48, 64]),
    ]
    for change, expected in cases:
        blocks = registered()
        blocks.add("", [b"a", b"b"], 16, T1)
        blocks.report(0)
        change(blocks)
        blocks.report(0)
        blocks.add("", [b"c", b"d"], 48, T1, b"b")
        assert [token_count for _, token_count in added(blocks.report(0))] == expected


def test_the_queue_is_bounded_while_the_cluster_is_away() -> None:
    blocks = registered()
    many = [number.to_bytes(8, "big") for number in range(110_000)]
    blocks.add("", many, 16, T1)
    blocks.remove("", many[1:])
    report = blocks.report(0)
    assert (report.cleared, added(report), len(report.removed)) == (True, [(many[0], 16)], 0)


def test_an_adapter_that_a_node_would_refuse_is_ignored() -> None:
    blocks = registered()
    blocks.add("a" * 1025, [b"a"], 16, T1)
    blocks.add("", [b"b"], 16, T1)
    assert added(blocks.report(0)) == [(b"b", 16)]


def test_a_later_turn_repeats_its_blocks_only_in_a_new_period_or_without_periods() -> None:
    blocks = registered()
    hashes = [bytes([number]) for number in range(1, 9)]

    def turn(length: int, period: int = 0) -> int:
        blocks.add("", hashes[:length], 16, T1)
        count = len(added(blocks.report(0)))
        blocks.accepted(engine_pb.ReportResponse(period=period), 0)
        return count

    assert [turn(4), turn(5, period=7), turn(6)] == [4, 2, 6]
    blocks.add("", [b"without a parent"], 32, T1)
    assert turn(6) == 7
