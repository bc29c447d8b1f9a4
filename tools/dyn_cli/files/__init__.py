"""The `export` and `import` commands, which move keys to and from files, and in from other
databases.

    commands, exporting, saved            start here: the options, an export, and its format
    import_job, plans, importing          run an import, detect its format, and store its rows
    csv/, json/, parquet/, redis/, riak/  the formats and databases
"""
