"""The parts of `bench-wan.py`. Each module uses only modules above it in this list.

relay    The process that delays, limits, drops and counts packets.
sandbox  The processes, mounts and network namespaces of one measurement.
link     The link profiles, and a link between two hosts.
tools    Drivers for cellfs, Syncthing and rsync.
inputs   The files to replicate.
trial    The steps that measurements share.
rows     The measurements.
report   The results file and the table.
"""
