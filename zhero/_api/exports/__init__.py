"""Backup and restore: the export of a cluster's jobs to a file, and the import of such a file.

`from_cluster.py` and `from_journals.py` produce the `Contents` of an export, `file_format.py` writes and reads them,
and `restore.py` sends them to a cluster.
"""
