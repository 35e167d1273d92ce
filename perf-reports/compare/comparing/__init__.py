"""Shared code of the benchmark scripts in the parent directory.

The integration tests in broker/tests/ also use `brokers` and `peers.packages` to download and run brokers.
"""
