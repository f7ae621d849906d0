#!/bin/bash
# get.sh URL [FILE]: prints what http://A.B.C.D:PORT/PATH has, or what it answers to the JSON in FILE; fails if the status
# is another one than 200 or 201, or nobody answers.
set -eu
rest=${1#http://}
address=${rest%%/*}
exec 3<>"/dev/tcp/${address%:*}/${address#*:}"
# Of this version: the answer ends with the connection.
if [ $# = 1 ]; then
    printf 'GET /%s HTTP/1.0\r\nHost: %s\r\n\r\n' "${rest#*/}" "$address" >&3
else
    body=$(<"$2") LC_ALL=C # so that its length is in bytes
    printf 'POST /%s HTTP/1.0\r\nHost: %s\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n%s' \
        "${rest#*/}" "$address" ${#body} "$body" >&3
fi
read -r _ status _ <&3
while IFS= read -r line <&3 && [ "$line" != $'\r' ]; do :; done
cat <&3
[ "$status" = 200 ] || [ "$status" = 201 ]
