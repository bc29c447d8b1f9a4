"""Exit statuses, the errors that commands raise, and the signals that interrupt them.

`dyn_cli.main` catches every exception, prints it and exits with the matching status. The store's
own error classes are imported only after an error has occurred, so that `dyn-cli --help` starts
without loading them.
"""

from __future__ import annotations

import re
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from enum import IntEnum

import click

from dyn_cli.framework.suggestions import OPTIONS

# Without the `\b`, the search would start again at each character of a long word.
_URL = re.compile(r"\b\w++://[^\s)]+")


class ExitStatus(IntEnum):
    """The exit statuses of `dyn-cli`."""

    DONE = 0
    ANSWER_IS_NO = 1
    """The key was not found, a key has siblings when one value was expected, or a check failed."""
    USAGE = 2
    NO_NODE_ANSWERED = 3
    NO_QUORUM_OR_TIMED_OUT = 4
    REFUSED = 5
    """The request is not permitted, exceeds a limit, was rejected because of overload, or is not
    possible in the current state."""
    INTERNAL_ERROR = 70
    """A bug in this program. 70 is EX_SOFTWARE of sysexits.h."""
    INPUT_OUTPUT = 74
    """Reading or writing a file or stdout failed. 74 is EX_IOERR of sysexits.h."""
    INTERRUPTED = 130
    OUTPUT_CLOSED = 141
    """The pipe on stdout was closed, as in ``dyn-cli scan | head``. Shells report SIGPIPE as
    141."""


class Failed(Exception):
    """Base class for the errors of commands. ``kind`` is the error's ``type`` in JSON output."""

    status, kind = ExitStatus.REFUSED, "WrongState"

    @property
    def message(self) -> str:
        """One line that describes the failure and the next step."""
        return str(self.args[0])


class Refused(Failed):
    """The command is not possible in the current state."""


def no_answer(server: str, error: Exception) -> Refused:
    """Return the error to raise if the server that an import reads from does not respond."""
    why = (getattr(error, "strerror", None) or str(error) or type(error).__name__).lower()
    return Refused(
        f"{server} does not answer: {why}; give the command again once it does, and it goes on"
    )


class TimedOut(Failed):
    """The condition that the command waited for was not met in time."""

    status, kind = ExitStatus.NO_QUORUM_OR_TIMED_OUT, "DeadlineExceeded"


class AnswerIsNo(Failed):
    """The command ran correctly, but its result is negative: for example, a key was not found."""

    status, kind = ExitStatus.ANSWER_IS_NO, "NotFound"


class SeveralValues(Failed):
    """The command needs a single value, but the key has siblings."""

    status, kind = ExitStatus.ANSWER_IS_NO, "SiblingsFound"


class OutputFailed(Failed):
    """The output could not be written, for example because the disk is full."""

    status, kind = ExitStatus.INPUT_OUTPUT, "OutputFailed"


class OutputClosed(Exception):
    """The process that was reading stdout has closed the pipe."""


_STATUS_BY_ERROR = (
    ("SiblingsFound", ExitStatus.ANSWER_IS_NO),
    ("NodeUnavailable", ExitStatus.NO_NODE_ANSWERED),
    ("ProtocolError", ExitStatus.NO_NODE_ANSWERED),
    ("QuorumNotMet", ExitStatus.NO_QUORUM_OR_TIMED_OUT),
    ("DeadlineExceeded", ExitStatus.NO_QUORUM_OR_TIMED_OUT),
    ("DynamoError", ExitStatus.REFUSED),
)
"""Exit statuses for the classes in `dynamo_py.errors`, by class name. The first match wins."""


def status_of(error: BaseException) -> ExitStatus:
    """Return the exit status for an exception that ended a command."""
    match error:
        case Failed():
            return error.status
        case click.ClickException():
            return ExitStatus.USAGE
        case KeyboardInterrupt() | click.Abort():
            return ExitStatus.INTERRUPTED
        case OutputClosed():
            return ExitStatus.OUTPUT_CLOSED
    from dynamo_py import errors

    # The store's errors come before `OSError`, because some of them are also an `OSError`.
    for name, status in _STATUS_BY_ERROR:
        if isinstance(error, getattr(errors, name)):
            return status
    match error:
        case OSError():
            return ExitStatus.INPUT_OUTPUT
        case ImportError():
            return ExitStatus.REFUSED
    return ExitStatus.INTERNAL_ERROR


def message_of(error: BaseException) -> str:
    """Return a one-line message for the error, without the middle of any long input."""
    from dynamo_py.backup.urls import without_secrets
    from dynamo_py.errors import DynamoError
    from dynamo_py.runtime.observability.printable import (
        MESSAGE_CHARACTERS_MAX,
        one_line,
        printable,
    )
    from dynamo_py.wire.reasons.advice import message_for_shell

    match error:
        case click.UsageError():
            text = _usage_text(error)
            # A usage error may quote a URL that contains a password.
            for url in dict.fromkeys(_URL.findall(error.format_message())):
                text = without_secrets(text, url)
        case click.ClickException():
            text = error.format_message()
        case KeyboardInterrupt() | click.Abort():
            text = "interrupted"
        case DynamoError():
            text = message_for_shell(error)
        case Failed() | OutputClosed():
            text = str(error)
        case ImportError():
            text = f"this Python lacks what dyn-cli needs: {error}"
        case OSError():
            text = f"{error.filename or 'reading or writing failed'}: {error.strerror or error}"
        case _:
            text = (
                f"a bug in dyn-cli: {type(error).__name__}: {error}"
                " (set DYN_DEBUG=1 to see where it happened)"
            )
    text = " ".join(text.split("\n"))
    # This comes last, because a secret that is cut in two would no longer be recognized.
    return text if len(printable(text)) <= MESSAGE_CHARACTERS_MAX else one_line(text)


def _usage_text(error: click.UsageError) -> str:
    """Describe a mistake in the command line, with advice on how to correct it."""
    text, context = error.format_message().rstrip("."), error.ctx
    if context is None:
        return text
    path, command = context.command_path, context.command
    if isinstance(error, click.NoSuchOption):
        # `OPTIONS` has advice for the options of other tools, such as --host.
        name = error.option_name
        _, _, subcommand = path.partition(" ")
        known = OPTIONS.get(f"{subcommand}/{name}") or OPTIONS.get(name)
        if known is not None:
            return f"no option {name}: {known}"
        if command.name == "lock":
            return f"no option {name}: those of the command go after --, as in {path} NAME -- ls -l"
        # For a command that takes a key, the unknown option may be a key that starts with "-".
        if not name.startswith("--") and command.params[0].name == "key":
            return f"{text}: what begins with - but is no option goes after --, as in {path} -- -x"
    # click has no error class for surplus arguments, so only its message identifies them.
    is_extra = error.message.startswith("Got unexpected extra")
    is_missing = isinstance(error, click.MissingParameter) and isinstance(
        error.param, click.Argument
    )
    if is_extra or is_missing:
        usage = " ".join([path, *command.collect_usage_pieces(context)])
        advice = ", with quotes around what has spaces" if is_extra and "KEY" in usage else ""
        if is_extra and any(option.name == "bucket" for option in command.params):
            advice += ", and --bucket BUCKET for a bucket"
        return f"{text}: write {usage}{advice}"
    return f"{text} (see {path} --help)"


class Interrupted(BaseException):
    """A signal has arrived that should end this process."""

    def __init__(self, number: int) -> None:
        self.number = number


@contextmanager
def interruptible(*ending: int) -> Iterator[None]:
    """Raise `Interrupted` at the first of these signals, unless the signal is ignored.

    Without a handler, SIGTERM would skip all cleanup, and would have no effect on PID 1 in a
    container. Outside the main thread, this does nothing, because Python allows no handlers there.
    """
    is_main = threading.current_thread() is threading.main_thread()
    numbers = [n for n in ending if is_main and signal.getsignal(n) is not signal.SIG_IGN]
    is_interrupted = False

    def interrupt(number: int, _frame: object) -> None:
        nonlocal is_interrupted
        if not is_interrupted:  # timeout(1) sends its signal twice.
            is_interrupted = True
            raise Interrupted(number)

    handlers = {n: signal.signal(n, interrupt) for n in numbers}
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)


def die_of(number: int) -> None:
    """Terminate this process with a signal. This returns only if it is PID 1 in a container.

    A normal exit is not enough: after Ctrl-C, a shell aborts its script or loop only if the signal
    killed its child.
    """
    signal.signal(number, signal.SIG_DFL)
    signal.raise_signal(number)
