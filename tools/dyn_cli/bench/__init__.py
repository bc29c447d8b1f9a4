"""The `dyn-cli bench` commands, which generate load and measure its cost.

Start with `commands` and `plans`. `measuring` runs a plan with `loops`, and `results` reports it.
"""
