"""Rebuilds a data directory from whatever is readable in a damaged one.

    checksums.py, tables.py, wal.py   read RocksDB's files without RocksDB
    blob_files.py                     does so for the files that hold large values
    rows.py                           merges them into the newest version of every row
    replica.py                        inspects and rewrites the stored log of one group
    spare_entries.py                  adds lost entries that blob files or old logs still hold
    pages.py                          reads and changes the pages of one group
    catalog.py, catalog_pages.py      make the controller's replica usable
    partition.py                      does so for a partition
    partition_remains.py              finds out which of its records are readable
    partition_replay.py               applies its surviving entries across the gaps
    shared_group.py, instance.py      do so for a shared group, one partition at a time
    mirrors.py                        handles the commands and the catalog pages of mirrors
    unknown_groups.py                 adds the stored groups that the catalog has lost to it
    group_repair.py                   checks one group, and has it rebuilt if it is damaged
    losses.py                         describes the losses to the operator
    replicas.py                       repairs the catalog, and then every other replica
    directory.py                      runs these steps, and writes the new directory

The result may lack acknowledged writes, so its replicas are marked as salvaged, and take no part in
their groups (cluster/salvaged.py).
"""
