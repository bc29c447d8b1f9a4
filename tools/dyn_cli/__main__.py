"""The entry point of the installed program `dyn-cli`, and of `python -m dyn_cli`."""

from __future__ import annotations

import gc
import os
import signal
import sys

GC_THRESHOLD = 100_000
"""The garbage collector's threshold, in objects allocated minus objects freed. Imports allocate
tens of thousands of objects and leave no garbage, so with Python's default of 700 a short command
would run many useless collections."""


def main() -> None:
    """Run the command line of this process, and exit with its status."""
    gc.set_threshold(GC_THRESHOLD)
    # Imports are slow. If the user presses Ctrl-C during them, exit without a traceback.
    before = signal.getsignal(signal.SIGINT)
    if before is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    _check_system()
    from dyn_cli.main import run

    signal.signal(signal.SIGINT, before)
    status = run(sys.argv[1:])
    gc.freeze()  # Avoids a last scan of all objects when the interpreter exits.
    sys.exit(status)


def _check_system() -> None:
    """Exit with a one-line error if the platform or the Python version is not supported.

    On a supported system this imports nothing, so that `dynamo_py` is loaded only when needed.
    """
    if os.name != "posix" or sys.version_info < (3, 14):
        try:
            # On such a system, this import fails with an error that says what is unsupported.
            import dynamo_py  # noqa: F401
        except ImportError as error:
            print(f"dyn-cli: {error}", file=sys.stderr)
            sys.exit(5)  # `ExitStatus.REFUSED`.


if __name__ == "__main__":
    main()
