"""Steers the requests of schemathesis to resources that exist, and away from the user as which it logs in."""

import schemathesis

EXISTING = {"topic": "orders", "group": "workers", "queue": "jobs", "user": "ann"}


@schemathesis.hook
def before_call(context, case, kwargs):
    path = case.path_parameters
    for name, value in path.items():
        if value == "admin" or case.method == "DELETE" and value == EXISTING[name]:
            path[name] = "other"
        # Random names rarely exist, so replace about half of the valid ones.
        elif case.method != "DELETE" and case.meta and case.meta.generation.mode.is_positive and len(str(value)) % 2:
            path[name] = EXISTING[name]
