# Hides what differs between runs of the session in commands.txt.
s/cellfs1[a-z0-9]{20,}/TICKET/g
s/[0-9]{4}-[0-9]{2}-[0-9]{2} [0-9:]{8}\+01:00/TIME/g
s/[0-9]{4}-[0-9]{2}-[0-9]{2} [0-9:]{8}Z/UTC/g
s#//([a-z]+):[^@ ]+@#//\1:TOKEN@#g
s/\b[0-9a-f]{8,}\b/ID/g
s/127\.0\.0\.1:[0-9]+/ADDRESS/g
s/[0-9.]+ [GT]iB/SPACE/g
s/[0-9]+ ms/N ms/g
s/seen [0-9]+ (s|min) ago/seen N s ago/
s/ {2,}/  /g
s/process [0-9]+/process N/
s/(takes|took) [0-9.]+ [KM]?i?B here/\1 SIZE here/
s/; if the container has just started.*//
# Progress appears only on a slow machine.
/^(committing the writes|exporting: |durable on .*, waiting for)/d
