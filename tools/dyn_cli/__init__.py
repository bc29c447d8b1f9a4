"""The `dyn-cli` command-line tool.

    main, framework/     start here: the top-level command, and the code that all commands share
    data/, lock/         keys and buckets; running a job under a lock
    cluster/, security/  members, regions, `doctor` and `top`; certificates and users
    node/, dev/          run one node, or a dev cluster
    backups/, files/     backup and restore; import and export
    bench/               generates load

PYTEST_DONT_REWRITE: see `pytest_dynamo_py`.
"""
