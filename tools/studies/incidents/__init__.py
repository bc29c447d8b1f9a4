"""Causes typical incidents on real nodes, and checks that `dyn-cli doctor` names each culprit."""
