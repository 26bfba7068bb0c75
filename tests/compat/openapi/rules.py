"""Constraints that the OpenAPI document cannot express, such as valid request parts that are mutually exclusive."""

import schemathesis


@schemathesis.hook
def filter_case(context, case):
    """A PUT sets its TTL in the query or in the JSON body, not both. Its `key` and `encoding` must fit the path and the value,
    which random text does not. A large increment must be an integer, not a float. Each `op` of a PATCH has its own fields."""
    body = case.body if isinstance(case.body, dict) else {}
    operations = body["operations"] if isinstance(body.get("operations"), list) else [body]
    steps = [operation.get("by") for operation in operations if isinstance(operation, dict)]
    is_rounded = any(isinstance(step, float) and abs(step) >= 1e14 for step in steps)
    is_mismatch = case.method.upper() == "PUT" and (isinstance(body.get("key"), str) or body.get("encoding") == "base64")
    given = {field for field in ("by", "ttl") if body.get(field) is not None}
    is_misused = case.method.upper() == "PATCH" and given != {"expire": {"ttl"}, "persist": set(), "take": set()}.get(str(body.get("op")), given)
    return not (is_rounded or is_misused or is_mismatch or case.query and "ttl" in case.query and "ttl" in body)


@schemathesis.hook
def map_case(context, case):
    """The coverage phase of schemathesis 4.32 takes "0" for a match of a header's pattern that has `*` or quotes."""
    if case.meta and case.meta.generation.mode.is_positive:
        for name in ("If-Match", "If-None-Match"):
            if case.headers and case.headers.get(name) == "0":
                case.headers[name] = "*"
    if case.query and "fill" in case.query:
        # Nobody fills the key, so the next request for it would wait.
        case.headers = {**(case.headers or {}), "Prefer": "wait=0"}
    return case
