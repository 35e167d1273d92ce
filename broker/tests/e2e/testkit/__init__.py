"""What the end-to-end suites and the benchmarks in perf-reports/ share. ../README.md lists the modules.

Only `cases` needs more than the standard library.
"""
