"""Reports this node's progress to the other members, so that they can reveal a later rollback.

Progress is reported at most once a second, so a rollback of only the last few seconds before the
process ended may go undetected.

The *progress* counts the store's commits. In a cluster with neighbourhoods
(``sponsors.are_needed``), only this node's gossip *partners* receive its reports, or *substitutes*
if the partners are silent.
"""

from __future__ import annotations

import trio

from dynamo_py.background.recovery.progress import OwnProgress
from dynamo_py.background.recovery.sponsors import Sponsors
from dynamo_py.background.recovery.stored_reports import StoredReports
from dynamo_py.cluster.membership import Membership

REPORT_S = 1.0
"""Minimum time between two reports of a node's progress."""
REPORTS_PER_S_MAX = 10.0
"""Maximum number of progress reports per second from all members together, in a cluster without
neighbourhoods. There, every node receives every report, which takes about fifty bytes."""


class ProgressReporter:
    """Publishes this node's progress. Do not use it before the rollback check has finished."""

    def __init__(
        self,
        progress: OwnProgress,
        membership: Membership,
        sponsors: Sponsors,
        stored_reports: StoredReports,
    ) -> None:
        self._progress = progress
        self._membership = membership
        self._sponsors = sponsors
        self._stored_reports = stored_reports
        self.reported: int | None = None
        """The highest progress that needs no further report, or None before the first report."""
        self._has_reached_substitutes = False
        """Whether the last report has also been sent to substitutes for silent partners."""

    async def run(self) -> None:
        """Report each change of the progress, and store the reports of others, until cancelled."""
        while True:
            self.report()
            if self._sponsors.are_needed and not self._has_reached_substitutes:
                # Otherwise, a network split could lose the report.
                self._has_reached_substitutes = self._membership.send_progress_if_cut_off()
            await self._save_reports()
            await trio.sleep(self._pause_s())

    def report(self) -> None:
        """Report the progress now, if it has changed."""
        if self._progress.now != self.reported:
            self.reported = self._progress.now
            self._has_reached_substitutes = False
            self._membership.publish_progress(self.reported)

    async def _save_reports(self) -> None:
        has_used_own_batch = await self._stored_reports.save()
        if has_used_own_batch and self.reported is not None:
            # Storing the reports has raised the progress by one. Treat that as reported, because a
            # report of it would make the partners write too, and so on forever.
            self.reported = min(self.reported + 1, self._progress.now)

    def _pause_s(self) -> float:
        if self._sponsors.are_needed:  # Only the gossip partners receive a report.
            return REPORT_S
        return max(REPORT_S, len(self._membership.view.nodes) / REPORTS_PER_S_MAX)
