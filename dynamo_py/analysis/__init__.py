"""Readers and writers for data frame engines: `dynamo_py.analysis.dask` and `.ray`."""
