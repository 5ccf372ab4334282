"""Reads schemas and values as JSON from the standard input, and prints one line for each violation. See schema.rs."""

import json
import sys

from jsonschema import Draft202012Validator

request = json.load(sys.stdin)
for case in request["cases"]:
    schema = {"$ref": f"#/$defs/{case['schema']}", "$defs": request["definitions"]}
    for error in Draft202012Validator(schema).iter_errors(case["value"]):
        path = "/".join(str(key) for key in error.absolute_path)
        print(f"{case['name']}/{path}: {error.message}")
