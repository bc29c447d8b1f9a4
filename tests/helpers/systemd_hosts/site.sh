# Holds the network, the disks and the processes of all hosts until standard input is closed.
# Runs in new mount, network and cgroup namespaces. $1 is an empty directory.
set -eu
mount -t tmpfs site "$1"
cd "$1"
ip link add switch type bridge
ip link set switch up

# Each systemd needs a control group to manage. Only these outlive the namespaces, so remove them.
mkdir own-group groups
mount -t cgroup2 cgroup2 own-group
group=$(mktemp -d own-group/dynamo-py-test.XXXXXX)
trap 'find "$group" -depth -type d -delete' EXIT
trap exit HUP INT TERM
mount --bind "$group" groups

# When the first process of a PID namespace exits, the kernel kills all the others.
unshare --pid --kill-child sh -c 'echo ready; exec cat'
