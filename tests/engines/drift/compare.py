"""Compares an engine's package with prefixd's code, and with the classification of the engine."""

import re
import tomllib
from dataclasses import dataclass
from pathlib import Path

from rust_source import DECODER, PROXY_PATHS


@dataclass
class Problem:
    """A difference, and what to do about it."""

    change: str
    remedy: str


def load_classification(engine):
    return tomllib.loads(Path(__file__).with_name(f"{engine}.toml").read_text())


def problems(package, prefixd, classification):
    """Yields all differences."""
    yield from event_problems(package, prefixd, classification["events"])
    yield from unhandled_event_fields(prefixd, classification["events"])
    yield from event_value_problems(package, prefixd, classification["event_values"])
    yield from default_problems(package, prefixd, classification["defaults"])
    yield from route_problems(package, prefixd, classification["folder"], classification["routes"])
    yield from page_problems(package, prefixd, classification["pages"])
    yield from metric_problems(package, prefixd, classification["folder"], classification["metrics"])


def event_problems(package, prefixd, events):
    """Compares the structs in the file of the events with their recorded declarations."""
    structs = package.structs(events["file"])
    remedy = f"Check that {DECODER} still reads the event correctly. Then update [events] in {prefixd.kind}.toml."
    for name in sorted(structs.keys() - events["structs"].keys() - set(events["other_structs"])):
        yield Problem(f"The event type {name} in {events['file']} isn't classified.", remedy)
    for name, recorded in events["structs"].items():
        if name not in structs:
            yield Problem(f"The event type {name} is no longer in {events['file']}.", remedy)
            continue
        for change in struct_changes(name, structs[name], recorded):
            yield Problem(change, remedy)


def struct_changes(name, struct, recorded):
    options = ", ".join(f"{option}={value}" for option, value in sorted(struct.options.items()))
    if options != recorded["options"]:
        yield f"The encoding of {name} has changed from `{recorded['options']}` to `{options}`."
    fields = recorded_fields(recorded)
    for field, declaration in struct.fields.items():
        if field not in fields:
            yield f"{name} has the new field `{declaration}`."
        elif declaration != fields[field]:
            yield f"A field of {name} has changed from `{fields[field]}` to `{declaration}`."
    for field in fields:
        if field not in struct.fields:
            yield f"{name} no longer has the field `{field}`."
    old_order = [field for field in fields if field in struct.fields]
    new_order = [field for field in struct.fields if field in fields]
    if old_order != new_order:
        yield f"The fields of {name} have a new order: {', '.join(struct.fields)}."


def recorded_fields(recorded):
    return {declaration.partition(":")[0]: declaration for declaration in recorded["fields"]}


def unhandled_event_fields(prefixd, events):
    """Checks that the decoder reads each recorded event and field, unless the field is ignored for a stated reason."""
    decoded = prefixd.decoded_names()
    for name, recorded in events["structs"].items():
        # The batch has no tag, and its fields have no names on the wire.
        if "tag=" not in recorded["options"]:
            continue
        if name not in decoded:
            yield Problem(f"The decoder doesn't know the event type {name}.", f"Decode it in {DECODER}.")
        fields = list(recorded_fields(recorded))
        ignored = recorded.get("ignored", {})
        section = f"[events.structs.{name}] in {prefixd.kind}.toml"
        for field in fields:
            if field not in decoded and field not in ignored:
                remedy = f"Read it in {DECODER}, or add `ignored.{field}` with the reason to {section}."
                yield Problem(f"The decoder doesn't read {name}.{field}.", remedy)
        for field in ignored:
            if field in decoded or field not in fields:
                change = f"{name}.{field} is listed as ignored, but the decoder reads it or it doesn't exist."
                yield Problem(change, f"Remove `ignored.{field}` from {section}.")
        if "array_like=True" in recorded["options"]:
            for field, expected in zip(fields, prefixd.positions(name)):
                if field != expected:
                    change = f"The decoder reads {name}.{field} as {expected}, because the event is an array."
                    yield Problem(change, f"Correct the positions in {DECODER}.")


def event_value_problems(package, prefixd, enumerations):
    """Checks that the decoder knows each value of the enumerations that occur in events."""
    decoded = prefixd.decoded_names()
    section = f"[[event_values]] in {prefixd.kind}.toml"
    for enumeration in enumerations:
        file = enumeration["file"]
        prefix = enumeration["prefix"]
        values = {name: value for name, value in package.definitions(file).items() if name.startswith(prefix)}
        if not values:
            yield Problem(f"{file} no longer defines {prefix}*.", f"Find the new definition, and update {section}.")
        for name, source in values.items():
            value = source.strip("'")
            if value not in decoded and value not in enumeration.get("unnamed", {}):
                remedy = f"Read it in {DECODER}, or add `unnamed.{value}` with the decoder's behavior to {section}."
                yield Problem(f"Events can have the value {name} = {source}, which the decoder doesn't know.", remedy)


def default_problems(package, prefixd, defaults):
    """Compares definitions with their recorded values, in which `$NAME` stands for a constant of the Rust code."""
    for default in defaults:
        name = default["name"]
        expected = re.sub(r"\$(\w+)", lambda match: prefixd.number(match[1]), default["value"])
        actual = package.definitions(default["file"]).get(name)
        remedy = f"Check what relies on it: {default['reason']} Then update [[defaults]] in {prefixd.kind}.toml."
        if actual is None:
            yield Problem(f"{default['file']} no longer defines {name}.", remedy)
        elif actual != expected:
            yield Problem(f"{name} in {default['file']} has changed from `{expected}` to `{actual}`.", remedy)


def route_problems(package, prefixd, folder, classification):
    """Checks that the proxy classifies each route of the engine, and that each path in the Rust code still exists."""
    other_servers = tuple(classification["other_servers"])
    routes = {}
    for file, method, path in package.routes(folder):
        if not file.startswith(other_servers):
            routes[method, path.removesuffix("/")] = file

    native = prefixd.native_routes(prefixd.kind)
    imitated = [route for kind in classification.get("imitated_kinds", []) for route in prefixd.native_routes(kind)]
    admin = prefixd.admin_paths()
    for (method, path), file in routes.items():
        is_native = (method, path) in native + imitated
        is_listed = any(matches(pattern, path) for pattern in prefixd.common_paths(method) + admin)
        if not is_native and not is_listed and f"{method} {path}" not in classification["unlisted"]:
            remedy = (
                f"Add it to NATIVE or ADMIN in {prefixd.paths_file}, or to the common APIs in {PROXY_PATHS}. List a "
                "path for clients in docs/proxy-reference.md, and check `paths_ignoring_*` for it. If "
                f"the proxy needn't know the route, give the reason under [routes] in {prefixd.kind}.toml."
            )
            yield Problem(f"The route {method} {path} in {file} isn't classified.", remedy)

    used = {path for _, path in native} | set(admin) | prefixd.dialect_paths() | set(classification["requested"])
    for pattern in sorted(used - classification["absent"].keys()):
        if not any(matches(pattern, path) for _, path in routes):
            remedy = (
                f"Find its new name, and update {prefixd.dialect_file} and {prefixd.paths_file}. If older releases "
                f"need the path, add it to [routes.absent] in {prefixd.kind}.toml."
            )
            yield Problem(f"The engine no longer has the route {pattern}.", remedy)


def matches(pattern, path):
    """True if a pattern of the proxy covers a path. `*` stands for one segment, and `**` for the rest."""
    expression = re.escape(pattern).replace(r"\*\*", ".+").replace(r"\*", "[^/]+")
    return re.fullmatch(expression, path) is not None


def page_problems(package, prefixd, pages):
    """Checks that the fields of the dialect's JSON structs still occur in the files that produce the pages."""
    section = f"[pages] in {prefixd.kind}.toml"
    for struct, fields in prefixd.page_fields().items():
        if struct not in pages:
            yield Problem(f"The Rust struct {struct} isn't classified.", f"Add the files with its fields to {section}.")
            continue
        for field in sorted(fields - package.names(pages[struct])):
            change = f"The field {field} of the Rust struct {struct} is no longer in {' or '.join(pages[struct])}."
            yield Problem(change, f"Read its new name in the struct too. If it has only moved, update {section}.")


def metric_problems(package, prefixd, folder, classification):
    """Checks that the engine still declares the metrics that the dialect reads, with their types and labels."""
    prefix, rank_label = prefixd.exposition()
    declared = package.metrics(folder, prefix)
    section = f"[metrics] in {prefixd.kind}.toml"
    readings = prefixd.metrics()
    missing = {name for name in readings if name not in declared}
    missing |= {start for start in prefixd.metric_prefixes() if not any(name.startswith(start) for name in declared)}
    for name in sorted(missing - classification.get("absent", {}).keys()):
        remedy = f"Read its new name in {prefixd.dialect_file} too, and list the old name as `absent` in {section}."
        yield Problem(f"The engine no longer declares the metric {name}, or its type has changed.", remedy)

    remedy = f"Read the new label in {prefixd.dialect_file} too. If it has moved, update `label_files` in {section}."
    present = {name: declared[name] for name in readings if name in declared}
    if not any(rank_label in metric.labels() for metric in present.values()):
        yield Problem(f"The metrics no longer have the label {rank_label} for the data-parallel rank.", remedy)
    for name, metric in present.items():
        names_elsewhere = package.names(classification.get("label_files", {}).get(name, []))
        for label in sorted(readings[name].labels - metric.labels() - names_elsewhere):
            yield Problem(f"The metric {name} no longer has the label {label}.", remedy)
        for value in sorted(readings[name].values - package.names([metric.file]) - names_elsewhere):
            yield Problem(f"The labels of the metric {name} no longer have the value {value}.", remedy)
