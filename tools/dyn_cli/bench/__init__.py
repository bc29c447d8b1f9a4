"""The `dyn-cli bench` commands, which generate load and measure its cost."""
