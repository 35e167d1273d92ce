"""Keeps schemathesis, which reuses names from responses, from disabling the user as which it logs in."""

import schemathesis


@schemathesis.hook
def before_call(context, case, kwargs):
    if case.path_parameters.get("user") == "admin":
        case.path_parameters["user"] = "ann"
