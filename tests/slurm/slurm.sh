#!/usr/bin/env bash
# Run by cluster.py inside a lab: configures SLURM for N nodes, and starts munged, which its daemons need.
#   slurm.sh N PROCESS_TRACKING
# All files go to SLURM's default directory, on a tmpfs that only the lab sees.
set -e
mkdir -p /etc/slurm
mount -t tmpfs -o mode=755 slurm /etc/slurm
cd /etc/slurm
mkdir controller log spool

# SLURM sets CUDA_VISIBLE_DEVICES only for GPUs with device files, so create copies of /dev/null.
for i in 0 1 2 3; do mknod "nvidia$i" c 1 3; done
cat >gres.conf <<EOF
AutoDetect=off
Name=gpu Type=A100 File=/etc/slurm/nvidia[0-3] Flags=nvidia_gpu_env
EOF
# Most clusters track processes by cgroups. Then a signal to a job step reaches SLURM's own child on each node, but not the
# children of that one, as linuxproc would have it.
mkdir -p cgroup/freezer
mount -t cgroup -o freezer slurm cgroup/freezer
printf "CgroupPlugin=cgroup/v1\nCgroupMountpoint=$PWD/cgroup\n" >cgroup.conf

# JobRequeue=0: only the job's own script requeues it. ReturnToService=2: a crashed node is used again once it is back.
# All timeouts have their defaults, so a node counts as down after 300 s.
# MinJobAge: a test may ask for a job's state long after its end. SLURM would replace 0, for no limit, with 2 s.
# FirstJobId: cgroups are named after jobs, and two clusters on one machine must not share any.
cat >slurm.conf <<EOF
ClusterName=lab
FirstJobId=$((RANDOM * 1000 + 1))
SlurmctldHost=node0
NodeName=node[1-$1] CPUs=128 RealMemory=256000 Gres=gpu:A100:4 State=UNKNOWN
SlurmUser=root
AuthInfo=socket=/etc/slurm/munge.socket
StateSaveLocation=/etc/slurm/controller
SlurmdSpoolDir=/etc/slurm/spool/%n
SlurmctldPidFile=/etc/slurm/slurmctld.pid
SlurmdPidFile=/etc/slurm/slurmd.%n.pid
SlurmctldLogFile=/etc/slurm/log/slurmctld
SlurmdLogFile=/etc/slurm/log/%n
ProctrackType=proctrack/$2
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
SchedulerParameters=batch_sched_delay=0,sched_interval=5,bf_interval=5
GresTypes=gpu
SlurmdParameters=config_overrides
JobRequeue=0
ReturnToService=2
MinJobAge=3600
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
PartitionName=lab Nodes=ALL Default=YES MaxTime=INFINITE State=UP PriorityTier=1
PartitionName=grace Nodes=ALL MaxTime=INFINITE State=UP PriorityTier=1 GraceTime=60
PartitionName=urgent Nodes=ALL MaxTime=INFINITE State=UP PriorityTier=2
EOF

head -c 128 /dev/urandom >munge.key
chmod 400 munge.key
munged --key-file="$PWD/munge.key" --socket="$PWD/munge.socket" --pid-file="$PWD/munge.pid" \
    --seed-file="$PWD/munge.seed" --log-file="$PWD/log/munged"
