"""Tests of the comparison, with small imitations of an engine's files and the real Rust code. They need no network."""

import tempfile
import unittest
from pathlib import Path

import compare
from check import ENGINES
from python_source import Package
from rust_source import ROOT, Prefixd

VLLM = Prefixd("vllm")

EVENTS = """
class Event(msgspec.Struct, tag=True, gc=False): pass
class BlockRemoved(Event):
    block_hashes: list[int]
    medium: str | None = None
"""
RECORDED_EVENTS = {
    "file": "engine.py",
    "other_structs": ["Event"],
    "structs": {
        "BlockRemoved": {"options": "tag=True", "fields": ["block_hashes: list[int]", "medium: str | None = None"]},
    },
}
ROUTES = """
router = APIRouter(prefix="/v1")
@router.post("/completions")
@router.get("/responses/{id}")
@app.post("/sleep")
@app.api_route(os.getenv("ROUTE", "/invocations"), methods=["POST"])
def handle(): return headers.get("/not-a-route")
"""
METRICS = """
labelnames = ["engine"]
self._gauge_cls(name="vllm:num_requests_waiting_by_reason", labelnames=labelnames + ["reason"]).labels("deferred")
Counter("vllm:prompt_tokens")
class Names:
    LOAD_TIME = "vllm:kv_offload_load_time"
metrics = {Names.LOAD_TIME: CounterMetadata()}
"""


def changes(source, find_problems):
    """Returns the changes that a comparison reports for a package with one file."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "engine.py").write_text(source)
        return {problem.change for problem in find_problems(Package(Path(folder)))}


class PlantedChanges(unittest.TestCase):
    def assert_reported(self, source, find_problems, edits):
        """Each edit of the source causes a report with the given text, which the unchanged source doesn't cause."""
        before = changes(source, find_problems)
        for old, new, expected in edits:
            with self.subTest(new):
                added = changes(source.replace(old, new), find_problems) - before
                self.assertIn(expected, "\n".join(added))

    def test_events(self):
        def find_problems(package):
            return compare.event_problems(package, VLLM, RECORDED_EVENTS)

        self.assertEqual(changes(EVENTS, find_problems), set())
        hashes = "    block_hashes: list[int]\n"
        medium = "    medium: str | None = None\n"
        edits = [
            (medium, medium + "    tier: int = 0\n", "new field `tier: int = 0`"),
            (medium, "", "no longer has the field `medium`"),
            (hashes + medium, medium + hashes, "new order"),
            ("list[int]", "list[bytes]", "to `block_hashes: list[bytes]`"),
            ("= None", "= 'GPU'", "to `medium: str | None = 'GPU'`"),
            ("tag=True", "tag=True, array_like=True", "The encoding of BlockRemoved"),
            (medium, medium + "class BlockMoved(Event): pass\n", "BlockMoved in engine.py isn't classified"),
        ]
        self.assert_reported(EVENTS, find_problems, edits)

    def test_a_recorded_field_must_be_decoded_or_ignored(self):
        removal = {"options": "array_like=True, tag=True", "fields": ["medium: str", "color: int", "size: int"]}
        removal["ignored"] = {"medium": "", "size": ""}
        problems = compare.unhandled_event_fields(VLLM, {"structs": {"BlockRemoved": removal}})
        report = "\n".join(problem.change for problem in problems)
        self.assertIn("doesn't read BlockRemoved.color", report)
        self.assertNotIn("doesn't read BlockRemoved.size", report)
        self.assertIn("BlockRemoved.medium is listed as ignored", report)
        self.assertIn("reads BlockRemoved.medium as block_hashes", report)

    def test_values_and_defaults(self):
        def find_problems(package):
            default = {"file": "engine.py", "name": "Config.port", "value": "$EVENTS_PORT", "reason": ""}
            yield from compare.default_problems(package, VLLM, [default])
            yield from compare.event_value_problems(package, VLLM, [{"file": "engine.py", "prefix": "MEDIUM_"}])

        source = "MEDIUM_GPU = 'GPU'\nclass Config:\n    port: int = 5_557\n"
        self.assertEqual(changes(source, find_problems), set())
        edits = [
            ("5_557", "6000", "from `5557` to `6000`"),
            ("port", "address", "no longer defines Config.port"),
            ("'GPU'", "'TAPE'", "MEDIUM_GPU = 'TAPE'"),
        ]
        self.assert_reported(source, find_problems, edits)

    def test_routes(self):
        def find_problems(package):
            classification = {"requested": [], "other_servers": [], "unlisted": {}, "absent": {}}
            return compare.route_problems(package, VLLM, ".", classification)

        self.assertNotIn("isn't classified", "\n".join(changes(ROUTES, find_problems)))
        edits = [
            ('"/completions"', '"/poems"', "POST /v1/poems in engine.py isn't classified"),
            ('["POST"]', '["POST", "DELETE"]', "DELETE /invocations in"),
            # Only SGLang's table has this path.
            ('"/sleep"', '"/generate"', "POST /generate in"),
            ('"/sleep"', "SLEEP_PATH", "POST <SLEEP_PATH> in"),
            ('"/sleep"', '"/nap"', "no longer has the route /sleep"),
        ]
        self.assert_reported(ROUTES, find_problems, edits)

    def test_metrics_and_pages(self):
        def find_problems(package):
            yield from compare.metric_problems(package, VLLM, ".", {})
            yield from compare.page_problems(package, VLLM, {"Pause": ["engine.py"]})

        edits = [
            ("vllm:prompt_tokens", "vllm:input_tokens", "metric vllm:prompt_tokens_total,"),
            ("CounterMetadata", "HistogramMetadata", "metric vllm:kv_offload_load_time_total,"),
            ('"reason"', '"cause"', "no longer has the label reason"),
            ('"deferred"', '"blocked"', "no longer have the value deferred"),
            ('"engine"', '"rank"', "no longer have the label engine"),
            ("is_paused", "paused", "is_paused of the Rust struct Pause"),
        ]
        self.assert_reported(METRICS + "page = {'is_paused': True}", find_problems, edits)


class Classifications(unittest.TestCase):
    def test_they_agree_with_the_rust_code(self):
        for engine in ENGINES:
            classification = compare.load_classification(engine)
            prefixd = Prefixd(engine)
            self.assertEqual(list(compare.unhandled_event_fields(prefixd, classification["events"])), [])
            self.assertEqual(prefixd.page_fields().keys(), classification["pages"].keys())
            # This raises an error if a table or a constant of the Rust code can no longer be found.
            changes("", lambda package: compare.problems(package, prefixd, classification))

    def test_the_docs_name_the_versions_that_ran_and_that_were_read(self):
        guide = (ROOT / "docs/supported-engines.md").read_text().lower()
        for engine in ENGINES:
            requirements = (ROOT / f"tests/engines/{engine}-requirements.txt").read_text().splitlines()
            pin = next(line for line in requirements if line.startswith((f"{engine}==", f"{engine}-cpu==")))
            has_run = pin.partition("==")[2]
            was_read = compare.load_classification(engine)["version"]
            row = f"| {engine} | {has_run} | {was_read} |"
            self.assertTrue(row in guide, f"docs/supported-engines.md needs the row {row}")
