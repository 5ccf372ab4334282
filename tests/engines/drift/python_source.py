"""Reads events, defaults, routes and metrics from an engine's Python files, without importing them."""

import ast
from dataclasses import dataclass

# The methods of FastAPI's `app` and `router` that add a route for one HTTP method. A WebSocket begins with a GET.
HTTP_METHODS = {name: name.upper() for name in ["get", "head", "post", "put", "patch", "delete", "options"]}
HTTP_METHODS |= {"websocket": "GET"}
# The functions that add a route for their argument `methods`, or else for GET.
ROUTE_FUNCTIONS = {"api_route", "add_api_route", "add_route", "add_api_websocket_route", "mount", "Mount"}
# Only the files with one of these texts are parsed for routes.
ROUTE_MARKERS = ["FastAPI", "APIRouter", "Mount(", "@app.", "@router.", "add_api_route(", "add_route("]
# The suffixes that prometheus_client appends to the name of a metric, by its type.
SAMPLE_SUFFIXES = {"counter": ["_total"], "gauge": [""], "histogram": ["_bucket", "_count", "_sum"]}


@dataclass
class Struct:
    """A msgspec struct, including what it inherits."""

    # The class arguments that determine the encoding, such as `array_like=True`.
    options: dict[str, str]
    # The declaration of each field by its name, in the order of the encoding.
    fields: dict[str, str]


@dataclass
class Metric:
    """The declaration of a Prometheus metric."""

    file: str
    labelnames: ast.expr | None
    # All assignments in its file.
    assignments: list[ast.stmt]

    def labels(self):
        """Returns the literals in `labelnames`, and in the assignments to the variables in `labelnames`."""
        if self.labelnames is None:
            return set()
        variables = {last_name(node) for node in ast.walk(self.labelnames)} - {"", "self"}
        labels = constants(self.labelnames)
        for assignment in self.assignments:
            if any(last_name(part) in variables for part in ast.walk(assignment_target(assignment))):
                labels |= constants(assignment)
        return labels


class Package:
    """An unpacked package. Files are named by their path from its folder, and a missing file is treated as empty."""

    def __init__(self, folder):
        self.folder = folder
        self.trees = {}

    def tree(self, file):
        """Returns the syntax tree of a file."""
        if file not in self.trees:
            path = self.folder / file
            self.trees[file] = ast.parse(path.read_bytes() if path.exists() else "", filename=str(path))
        return self.trees[file]

    def files_with(self, folder, markers):
        """Yields the files below a folder that contain any of some texts."""
        for path in sorted((self.folder / folder).rglob("*.py")):
            content = path.read_bytes()
            if any(marker.encode() in content for marker in markers):
                yield path.relative_to(self.folder).as_posix()

    def names(self, files):
        """Returns the constants, annotated fields and parameters in some files."""
        names = set()
        for file in files:
            names |= constants(self.tree(file))
            for node in ast.walk(self.tree(file)):
                if isinstance(node, ast.AnnAssign):
                    names.add(last_name(node.target))
                elif isinstance(node, ast.arg):
                    names.add(node.arg)
        return names

    def definitions(self, file):
        """Returns the source of each value that a file defines, by its qualified name.

        `Class.name` is an attribute, `variable.key` is an entry of a dictionary, `function()` lists the values that a
        function returns, and `function().name` is a local variable.
        """
        return dict(scope_definitions(self.tree(file), ""))

    def structs(self, file):
        """Returns the msgspec structs of a file by their names."""
        structs = {"Struct": Struct({}, {})}
        for node in self.tree(file).body:
            if not isinstance(node, ast.ClassDef):
                continue
            bases = [structs[last_name(base)] for base in node.bases if last_name(base) in structs]
            if bases:
                structs[node.name] = read_struct(node, bases)
        del structs["Struct"]
        return structs

    def routes(self, folder):
        """Yields the file, method and path of each HTTP route below a folder."""
        for file in self.files_with(folder, ROUTE_MARKERS):
            for method, path in file_routes(self.tree(file)):
                yield file, method, path

    def metrics(self, folder, prefix):
        """Returns the metrics with a prefix that are declared below a folder, by the names of their samples."""
        files = list(self.files_with(folder, [f'"{prefix}', "MetricMetadata"]))
        attributes = {}
        for file in files:
            attributes |= name_attributes(self.tree(file))
        metrics = {}
        for file in files:
            tree = self.tree(file)
            assignments = [node for node in ast.walk(tree) if assignment_target(node)]
            strings = [node for node in assignments if text(node.value)]
            variables = {last_name(assignment_target(node)): text(node.value) for node in strings}
            for name_node, call in metric_declarations(tree):
                source = ast.unparse(name_node)
                name = text(name_node) or attributes.get(source) or variables.get(source, "")
                if name.startswith(prefix):
                    for sample in sample_names(name, call):
                        metrics[sample] = Metric(file, argument(call, "labelnames"), assignments)
        return metrics


def text(node):
    """Returns the value of a string literal, or None for any other node."""
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else None


def constants(node):
    """Returns the literals within a node, as text."""
    return {str(child.value) for child in ast.walk(node) if isinstance(child, ast.Constant)}


def last_name(node):
    """Returns `c` for the expressions `c` and `a.b.c`, and an empty string for other nodes."""
    return getattr(node, "attr", None) or getattr(node, "id", "")


def argument(call, name, position=None):
    """Returns an argument of a call, or None."""
    if position is not None and position < len(call.args):
        return call.args[position]
    return next((keyword.value for keyword in call.keywords if keyword.arg == name), None)


def assignment_target(node):
    """Returns the first target of an assignment, or None for any other node."""
    if isinstance(node, ast.Assign):
        return node.targets[0]
    if isinstance(node, ast.AnnAssign) and node.value:
        return node.target
    return None


def scope_definitions(scope, prefix):
    for node in scope.body:
        if isinstance(node, ast.ClassDef):
            yield from scope_definitions(node, f"{prefix}{node.name}.")
        elif isinstance(node, ast.FunctionDef):
            returns = [child for child in ast.walk(node) if isinstance(child, ast.Return) and child.value]
            returns.sort(key=lambda child: child.lineno)
            yield f"{prefix}{node.name}()", " or ".join(ast.unparse(child.value) for child in returns)
            yield from scope_definitions(node, f"{prefix}{node.name}().")
        elif target := assignment_target(node):
            name = prefix + ast.unparse(target)
            yield name, ast.unparse(node.value)
            if isinstance(node.value, ast.Dict):
                for key, value in zip(node.value.keys, node.value.values):
                    yield f"{name}.{text(key)}", ast.unparse(value)


def read_struct(node, bases):
    struct = Struct({}, {})
    for base in reversed(bases):
        struct.options |= base.options
        struct.fields |= base.fields
    for keyword in node.keywords:
        # Garbage collection doesn't affect the encoding.
        if keyword.arg != "gc":
            struct.options[keyword.arg] = ast.unparse(keyword.value)
    for statement in node.body:
        if isinstance(statement, ast.AnnAssign):
            struct.fields[last_name(statement.target)] = ast.unparse(statement)
    return struct


def file_routes(tree):
    """Yields the method and path of each route in a file."""
    prefixes = {}
    # `app.get(path)` is a route only if a function follows. Otherwise it may read a dictionary.
    decorators = set()
    for node in ast.walk(tree):
        decorators.update(getattr(node, "decorator_list", []))
        if isinstance(node, ast.Call):
            decorators.add(node.func)
        elif (target := assignment_target(node)) and isinstance(node.value, ast.Call):
            if last_name(node.value.func) == "APIRouter" and (prefix := argument(node.value, "prefix")):
                prefixes[last_name(target)] = route_path(prefix)
    for call in ast.walk(tree):
        if not isinstance(call, ast.Call):
            continue
        function = last_name(call.func)
        if function == "include_router" and (prefix := argument(call, "prefix")):
            # The included routes are in another file, and are read without the prefix. Someone must classify them.
            yield "PREFIX", route_path(prefix)
        path = argument(call, "path", position=0)
        if path is None:
            continue
        if function in HTTP_METHODS and call in decorators:
            methods = [HTTP_METHODS[function]]
        elif function in ROUTE_FUNCTIONS:
            methods = route_methods(argument(call, "methods"))
        else:
            continue
        router = last_name(getattr(call.func, "value", None))
        for method in methods:
            yield method, prefixes.get(router, "") + route_path(path)


def route_methods(node):
    if node is None:
        return ["GET"]
    return sorted(constants(node)) or ["ANY"]


def route_path(node):
    """Returns a path, or its default if it comes from the environment. Other expressions are put in angle brackets."""
    if isinstance(node, ast.Call) and ast.unparse(node.func) in ("os.environ.get", "os.getenv"):
        node = argument(node, "default", position=1) or node
    path = text(node)
    return f"<{ast.unparse(node)}>" if path is None else path


def name_attributes(tree):
    """Returns the class attributes of a file that are strings, by names of the form `Class.NAME`."""
    attributes = {}
    for node in tree.body:
        if isinstance(node, ast.ClassDef):
            for statement in node.body:
                if (target := assignment_target(statement)) and text(statement.value):
                    attributes[f"{node.name}.{last_name(target)}"] = text(statement.value)
    return attributes


def metric_declarations(tree):
    """Yields the name and the call for `Gauge(name=NAME)`, `{NAME: Gauge()}` and `metrics[NAME] = Gauge()`."""
    for node in ast.walk(tree):
        candidates = []
        if isinstance(node, ast.Call):
            candidates = [(argument(node, "name", position=0), node)]
        elif isinstance(node, ast.Dict):
            candidates = zip(node.keys, node.values)
        elif isinstance(target := assignment_target(node), ast.Subscript):
            candidates = [(target.slice, node.value)]
        for name, call in candidates:
            if name and isinstance(call, ast.Call) and metric_type(call):
                yield name, call


def metric_type(call):
    """Returns the type of metric that the name of the called class contains, or None."""
    return next((kind for kind in SAMPLE_SUFFIXES if kind in last_name(call.func).lower()), None)


def sample_names(name, call):
    """Returns the names that a metric has on the Prometheus page."""
    kind = metric_type(call)
    base = name.removesuffix("_total") if kind == "counter" else name
    return [base + suffix for suffix in SAMPLE_SUFFIXES[kind]]
