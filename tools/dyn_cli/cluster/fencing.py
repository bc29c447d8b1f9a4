"""The `cluster fencing` command, which shows or raises the fencing tokens of locks."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from dyn_cli.framework.command import command, usage_error
from dyn_cli.framework.output import Answer

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store


@command("fencing")
@click.option(
    "--above",
    type=click.IntRange(min=0),
    metavar="TOKEN",
    help="Make all future fencing tokens greater than TOKEN.",
)
@click.option("--force", is_flag=True, help="Accept a TOKEN of 2^52 or more.")
async def fencing(store: Store, timeout_s: float, above: int | None, force: bool) -> Answer:
    """Show or raise the fencing tokens of locks.

    Without options, print an upper bound on all fencing tokens issued so far. Raising the tokens
    requires admin rights and cannot be undone. It does not release locks that are currently held.
    """
    if above is None:
        if force:
            raise usage_error("--force needs --above")
        bound = await store.admin.fencing_token_bound(timeout=timeout_s)
        return Answer({"bound": bound}, (f"no fencing token so far is greater than {bound}",))
    await store.admin.raise_fencing_tokens(above, force=force, timeout=timeout_s)
    return Answer({"above": above}, (f"all future fencing tokens are greater than {above}",))
