"""Stores the state directories of a release, and checks that a later program opens them whole.

Each of the modules `files`, `features`, `roles` and `named` describes one cell. Its `record` builds the cell in the
working directory and returns notes on what the nodes show. Its `check` starts the stored nodes and compares.

The date of a check must not matter. So links never expire, periods last a century, and no check uses a stored
ticket or certificate.
"""
