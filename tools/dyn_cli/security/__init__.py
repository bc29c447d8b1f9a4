"""The `dyn-cli security` commands, which manage certificates, users and their rights."""
