"""The sink and the source `parquet:`, which write and replay an archive of `zbroker.data.archive`."""
