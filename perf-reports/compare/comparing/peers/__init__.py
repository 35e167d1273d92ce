"""The brokers that `compare --peers` benchmarks Corelane against. See `compare --help`."""
