"""Reads from prefixd's Rust code which event fields, routes, pages and metrics it knows.

The code is searched with regular expressions. A search without a match raises an error, so that a refactoring can't
disable a comparison.
"""

import re
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
DECODER = "engines/sidecar/src/decode"
KINDS = "engines/kinds/src"
PROXY_PATHS = "routing/src/api/proxy/paths.rs"

STRING = r'"((?:[^"\\]|\\.)*)"'
# The tables of the common APIs in PROXY_PATHS, by the method that they allow.
COMMON_TABLES = {
    "GET": ["GET", "WEBSOCKET"],
    "HEAD": ["GET"],
    "POST": ["POST"],
    "PUT": ["PUT"],
    "DELETE": ["DELETE"],
}
# The purposes of the native paths that allow GET and HEAD. All others allow POST.
PAGE_PURPOSES = ["Page", "ModelList"]


@dataclass
class Reading:
    """The labels that a dialect reads from a metric, and the values with which it compares them."""

    labels: set[str]
    values: set[str]


class Prefixd:
    """The code for one kind of engine."""

    def __init__(self, kind, root=ROOT):
        self.kind = kind
        self.root = root
        self.paths_file = f"{KINDS}/{kind}/paths.rs"
        self.dialect_file = f"{KINDS}/{kind}.rs"
        files = [root / self.dialect_file, *sorted((root / KINDS / kind).glob("*.rs"))]
        self.dialect = production_code(file for file in files if file != root / self.paths_file)
        self.decoder = production_code(sorted((root / DECODER).glob("*.rs")))

    def code(self, file):
        return production_code([self.root / file])

    def decoded_names(self):
        """Returns the event types, fields and values that the decoder knows, apart from its tables of positions."""
        code = re.sub(r"const (STORED|REMOVED):.*?\];", "", self.decoder, flags=re.DOTALL)
        return set(find_all(STRING, code))

    def positions(self, event):
        """Returns the names that the decoder gives to the elements of an event that is encoded as an array."""
        return find_all(STRING, constant(self.decoder, "STORED" if event == "BlockStored" else "REMOVED"))

    def number(self, name):
        """Returns the value of a numeric constant of the dialect, or of the constants that all dialects share."""
        return constant(self.dialect + self.code(f"{KINDS}/description.rs"), name).replace("_", "")

    def common_paths(self, method):
        """Returns the patterns of the common APIs for a method."""
        code = self.code(PROXY_PATHS)
        return [path for table in COMMON_TABLES.get(method, []) for path in find_all(STRING, constant(code, table))]

    def native_routes(self, kind):
        """Returns the method and path of the native routes of a kind."""
        table = constant(self.code(f"{KINDS}/{kind}/paths.rs"), "NATIVE")
        routes = []
        for path, purpose in find_all(STRING + r",\s*Purpose::(\w+)", table):
            methods = ["GET", "HEAD"] if purpose in PAGE_PURPOSES else ["POST"]
            routes += [(method, path) for method in methods]
        return routes

    def admin_paths(self):
        """Returns the patterns of the administrative routes."""
        return find_all(STRING, constant(self.code(self.paths_file), "ADMIN"))

    def dialect_paths(self):
        """Returns the paths that the dialect requests or treats specially, without queries and without prefixes."""
        code = re.sub(rf"starts_with\({STRING}\)", "", self.dialect)
        return set(find_all(r'"(/[\w/-]+)["?]', code))

    def page_fields(self):
        """Returns the fields of the dialect's JSON structs. Structs with the same name are merged."""
        pattern = r"derive\([^)]*Deserialize([^{]*)struct (\w+) \{(.*?)\n\}"
        structs = {}
        for attributes, name, body in find_all(pattern, self.dialect):
            fields = find_all(r"\n +(?:pub\S* )?(?:r#)?(\w+):", body)
            if "UPPERCASE" in attributes:
                fields = [field.upper() for field in fields]
            structs.setdefault(name, set()).update(fields)
        return structs

    def exposition(self):
        """Returns the prefix of the metrics, and the label of the data-parallel rank."""
        return find_all(f"prefix: {STRING},\\s*rank_label: {STRING}", self.dialect)[0]

    def metrics(self):
        """Returns a `Reading` for each sample in the `match` of `add_sample`, by its full name."""
        prefix, _ = self.exposition()
        function = find_all(r"\nfn add_sample\(.*?\n\}", self.dialect)[0]
        metrics = {}
        for names, arm in find_all(r'\n {8}("\w+"(?:\s*\| "\w+")*)(.*?)(?=\n {8}["_])', function):
            for name in find_all(STRING, names):
                reading = metrics.setdefault(prefix + name, Reading(set(), set()))
                reading.labels.update(re.findall(r'(?:label|number)\("(\w+)"', arm))
                reading.values.update(re.findall(r'has_label\("\w+", "(\w+)"', arm))
        return metrics

    def metric_prefixes(self):
        """Returns the beginnings of lines that the dialect searches for, outside `add_sample`."""
        prefix, _ = self.exposition()
        return set(re.findall(rf'"({prefix}\w+)', self.dialect))


def production_code(files):
    """Returns the text of Rust files without their tests and comment lines."""
    texts = [file.read_text().partition("#[cfg(test)]")[0] for file in files if file.name != "tests.rs"]
    return re.sub(r"(?m)^ *//.*\n", "", "\n".join(texts))


def find_all(pattern, code):
    matches = re.findall(pattern, code, flags=re.DOTALL)
    if not matches:
        raise LookupError(f"the Rust code has no match for {pattern}; adapt {Path(__file__).name} to the code")
    return matches


def constant(code, name):
    """Returns the source of the value of a constant."""
    return find_all(rf"const {name}: [^=]*=\s*(.*?);", code)[0]
