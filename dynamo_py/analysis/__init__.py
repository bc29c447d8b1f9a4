"""Readers and writers for data frame engines: `dynamo_py.analysis.dask` and `.ray`."""

# Start with `tasks`, which the workers of both `dask` and `ray` run. `cells` and `instances`
# convert the columns and rows of a result.
