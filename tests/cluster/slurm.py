"""Runs Slurm on the emulated hosts."""

import os
import shutil
import subprocess

from hosts import require, wait_until

CONFIGURATION = """ClusterName=test
SlurmctldHost=n1
AuthType=auth/munge
AuthInfo=socket={directory}/munge/socket
SlurmUser=root
SlurmdUser=root
StateSaveLocation={directory}/state
SlurmdSpoolDir={directory}/spool.%n
SlurmctldPidFile={directory}/slurmctld.pid
SlurmdPidFile={directory}/slurmd.%n.pid
SlurmctldLogFile={directory}/slurmctld.log
SlurmdLogFile={directory}/slurmd.%n.log
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
JobAcctGatherType=jobacct_gather/none
AccountingStorageType=accounting_storage/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
MpiDefault=none
SwitchType=switch/none
ReturnToService=2
SchedulerParameters=sched_interval=1,batch_sched_delay=0,bf_interval=1
MinJobAge=300
KillWait=5
GresTypes=gpu
NodeName=n[1-{nodes}] CPUs=16 Gres=gpu:{gpus} State=UNKNOWN
PartitionName=all Nodes=ALL Default=YES MaxTime=INFINITE State=UP
"""
GPUS_PER_HOST = 2


class Slurm:
    """A Slurm cluster. Client commands run on the first host: slurm.run('srun', '-n', '2', 'hostname').

    Jobs may request GPUs, for which Slurm sets CUDA_VISIBLE_DEVICES. Only tests/cuda/pytorch/run supplies
    a driver for them.
    """

    def __init__(self, cluster):
        require(("slurmctld", "slurm-wlm"), ("munged", "munge"))
        self.cluster, self.directory = cluster, cluster.directory / "slurm"
        self.env = {"SLURM_CONF": str(self.directory / "slurm.conf")}
        self.daemons = []

    def __enter__(self):
        munge = self.directory / "munge"
        for directory in (self.directory, munge, self.directory / "state"):
            directory.mkdir()
            directory.chmod(0o755)
        (self.directory / "slurm.conf").write_text(
            CONFIGURATION.format(directory=self.directory, nodes=len(self.cluster.hosts), gpus=GPUS_PER_HOST)
        )
        for index in range(GPUS_PER_HOST):  # Slurm needs device files, but does not open them
            (self.directory / f"nvidia{index}").symlink_to(["/dev/null", "/dev/zero"][index])
        devices = f"{self.directory}/nvidia[0-{GPUS_PER_HOST - 1}]"
        (self.directory / "gres.conf").write_text(f"Name=gpu File={devices} Flags=nvidia_gpu_env\n")
        (self.directory / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")  # required by slurmd
        (munge / "key").write_bytes(b"a key for tests only" * 4)
        (munge / "key").chmod(0o600)
        first = self.cluster.hosts[0]
        files = {
            "socket": "socket",
            "key-file": "key",
            "pid-file": "pid",
            "log-file": "log",
            "seed-file": "seed",
        }
        self._start(
            first,
            "munged",
            "--foreground",
            "--force",
            *(f"--{option}={munge}/{file}" for option, file in files.items()),
        )
        wait_until((munge / "socket").exists, "munged")
        self._start(first, "slurmctld", "-D")
        for host in self.cluster.hosts:
            self._start(host, "slurmd", "-D", "-N", host.name)
        wait_until(
            lambda: "idle\n" == self.run("sinfo", "--noheader", "--format=%t", check=False), "the Slurm nodes"
        )
        return self

    def _start(self, host, program, *args):
        path = shutil.which(program, path=f"{os.environ['PATH']}:/usr/sbin")
        log = open(self.directory / f"{program}.{host.name}.err", "w")
        self.daemons.append(host.start(*self.args(path, *args), stdout=subprocess.DEVNULL, stderr=log))

    def args(self, *command):
        return ["env", *(f"{name}={value}" for name, value in self.env.items()), *command]

    def run(self, *command, check=True):
        result = subprocess.run(
            self.cluster.hosts[0].args(self.args(*command)), capture_output=True, text=True
        )
        assert result.returncode == 0 or not check, (
            f"{command} exited with {result.returncode}:\n{result.stdout}{result.stderr}"
        )
        return result.stdout

    def __exit__(self, *_):
        for daemon in reversed(self.daemons):
            daemon.kill()
            daemon.wait()
