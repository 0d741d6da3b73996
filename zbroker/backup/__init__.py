"""Backups: a client that saves a running cluster's records in a folder, and restores them into a new cluster.

In this package, a *copy* is the saved files of one partition (`SavedPartition`), and a *run* is one execution of
`backup` or `restore`. To *prune* is to remove from the backup what the cluster has deleted, which `--prune` does.
Erased records and the outdated state of apps are removed without it.

`backup_job`       `backup`: which topics and offsets to save
`partition_copier` saves one partition, or adds what is new
`holes`            the offsets that a copy lacks, because the cluster could not read them
`losses`           notes what a loss of saved records needs; `histories` says where they go; `joined_copies` reads them
`file_checks`      verifies the saved files in turn, and saves damaged ones again
`compacted_copies` prunes what compaction has removed
`erased_files`     removes erased records from the saved files; `old_versions` finds those of a view
`cut`              reads offsets and ends while commits are paused; `cut_restore` aborts what was open then
`transaction_watch` tells whether a cut is needed and allowed
`restore_job`      `restore`: checks a backup, makes its topics and fills them
`advice`           what a restore advises if topics are in its way
`app_backup`       saves stream apps so that they can go on; `app_restore` has them go on; `app_logs` serves both
`queues`           saves and restores queues with their unfinished jobs
`users`            saves and restores users
`service_stops`    saves and restores the names of stopped services
`later_erasures`   finds the erasures that were made since the backup, so that a restore applies them too
`load_checkpoints` records which saved rows the checkpoints of `produce --once` account for
`topic_choice`     which saved topics a restore takes; `celery_topics` which of the cluster's it may replace
`take_over`        lets a restored cluster continue in the folder of the cluster that it replaces
`known_shares`     refuses a new backup on a share that is no longer mounted
`backup_folder`    the folder on disk, which is whole after a crash at any moment
`manifest`         the file in it that lists all others
`parallel`         runs jobs for several partitions side by side
"""

from zbroker.backup.backup_job import backup
from zbroker.backup.partition_copier import BackupReport
from zbroker.backup.restore_job import RestoreReport, restore

__all__ = ["BackupReport", "RestoreReport", "backup", "restore"]
