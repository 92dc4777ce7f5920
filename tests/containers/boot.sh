#!/bin/bash
# The first process of a machine. machine.py runs it in new namespaces, in the machine's folder.
#
#   boot.sh NAME TOOLS SHARE NAMESERVER
set -eu
name=$1 tools=$2 share=$3 nameserver=$4
[ $$ = 1 ] || { echo "boot.sh needs namespaces of its own: run make containers" >&2; exit 1; }

hostname "$name"
mkdir -p upper work root var/{lib,log,tmp}
mount -t overlay overlay -o "lowerdir=$tools,upperdir=upper,workdir=work" root
cd root
mkdir -p lab old
# The engines keep their layers in /var, and cannot keep them on an overlay.
mount --bind ../var var
ln -sfn /run var/run
mount --bind "$share" lab

mount -t proc proc proc
mount -r -t sysfs sysfs sys
for folder in run dev sys/fs/cgroup; do mount -t tmpfs none $folder; done
cp -a /dev/{null,zero,full,random,urandom,tty,fd,stdin,stdout,stderr} dev
ln -s null dev/kmsg
mkdir dev/{pts,shm}
mount -t devpts -o newinstance none dev/pts
ln -s pts/ptmx dev/ptmx
for controller in $(cut -d: -f2 /proc/self/cgroup); do
    mount --mkdir -t cgroup -o "$controller" cgroup "sys/fs/cgroup/${controller#name=}"
done

# The engines may change no setting of the whole kernel. A kubelet insists on setting these six, so it gets copies.
for part in vm kernel fs; do mount -r --bind proc/sys/$part proc/sys/$part; done
for file in vm/{overcommit_memory,panic_on_oom} kernel/{panic,panic_on_oops,keys/root_maxkeys,keys/root_maxbytes}; do
    cat proc/sys/$file >"run/${file##*/}"
    mount --bind "run/${file##*/}" proc/sys/$file
done

rm -f etc/resolv.conf
echo "nameserver $nameserver" >etc/resolv.conf
echo "127.0.0.1 localhost $name" >etc/hosts
echo "$name" | md5sum | cut -c-32 >etc/machine-id
ip link set lo up
echo 1 >proc/sys/net/ipv4/ip_forward

pivot_root . old
cd /
hash -r
umount --lazy /old
mount --make-rshared /
echo booted
# The machine ends when its input closes, so it cannot outlive the trial.
exec env -i /usr/bin/tini -- /bin/cat
