"""Sources: the systems that list a workspace's hosts, such as its DNS provider.

`model` declares the kinds, `providers`, `aws` and `zone_files` read them, `sync` stores the result in the
queue worker, and `marks` compares it with what scans found.
"""
