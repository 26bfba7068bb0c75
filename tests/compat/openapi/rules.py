"""Constraints that the OpenAPI document cannot express, such as valid request parts that are mutually exclusive."""

import schemathesis


@schemathesis.hook
def filter_case(context, case):
    """A PUT sets its TTL in the query or in the JSON body, not both. Its `key` and `encoding` must fit the path and the value,
    which random text does not. A large increment must be an integer, not a float."""
    body = case.body if isinstance(case.body, dict) else {}
    operations = body["operations"] if isinstance(body.get("operations"), list) else [body]
    steps = [operation.get("by") for operation in operations if isinstance(operation, dict)]
    is_rounded = any(isinstance(step, float) and abs(step) >= 1e14 for step in steps)
    is_mismatch = case.method.upper() == "PUT" and (isinstance(body.get("key"), str) or body.get("encoding") == "base64")
    return not (is_rounded or is_mismatch or case.query and "ttl" in case.query and "ttl" in body)
