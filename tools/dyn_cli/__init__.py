"""The `dyn-cli` command-line tool."""
