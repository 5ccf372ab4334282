//! Disks that are really full: a tmpfs of a few megabytes for each node, mounted in a user and mount namespace. This
//! needs no root where users may create namespaces.

use crate::cluster::Cluster;
use prefixd_storage::disk_free_bytes;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

/// File that takes the free space of a disk.
const FILLER: &str = "filler";

/// Small file systems under the data directories of a cluster's nodes.
pub struct SmallDisks {
    /// Process that keeps the namespace; it ends with this value.
    holder: Child,
    dirs: Vec<PathBuf>,
}

impl SmallDisks {
    /// Gives every node of a cluster that hasn't been started a disk of `mib` MiB.
    pub fn mount(cluster: &mut Cluster, mib: u32) -> Self {
        let dirs: Vec<PathBuf> = cluster.nodes.iter().map(|node| node.data_dir.clone()).collect();
        let mut script = String::from("set -e\n");
        for dir in &dirs {
            std::fs::create_dir_all(dir).unwrap();
            script += &format!("mount -t tmpfs -o size={mib}m none '{}'\n", dir.display());
        }
        // The holder ends when its standard input is closed.
        script += "echo mounted\nexec cat >/dev/null\n";
        let mut holder = Command::new("unshare")
            .args(["--user", "--map-root-user", "--mount", "sh", "-c", &script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("unshare (package util-linux) runs");
        let mut line = String::new();
        BufReader::new(holder.stdout.take().unwrap()).read_line(&mut line).unwrap();
        if line != "mounted\n" {
            let output = holder.wait_with_output().unwrap();
            let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
            panic!("this test needs permission to mount a tmpfs in a user namespace: {stderr}");
        }
        for node in &mut cluster.nodes {
            let target = format!("--target={}", holder.id());
            let launcher = ["nsenter", &target, "--user", "--mount", "--preserve-credentials", "--"];
            node.launcher = launcher.map(String::from).to_vec();
        }
        let disks = Self { holder, dirs };
        assert!(disks.free_bytes(0) <= u64::from(mib) << 20, "the file system is larger than {mib} MiB");
        disks
    }

    /// A node's data directory, as seen from outside the namespace.
    pub fn dir(&self, node: usize) -> PathBuf {
        let inside = self.dirs[node].strip_prefix("/").unwrap();
        PathBuf::from(format!("/proc/{}/root", self.holder.id())).join(inside)
    }

    pub fn free_bytes(&self, node: usize) -> u64 {
        disk_free_bytes(&self.dir(node)).unwrap()
    }

    /// Fills a node's disk, and leaves `free_bytes` free.
    pub fn fill(&self, node: usize, free_bytes: u64) {
        let mut filler = File::create(self.dir(node).join(FILLER)).unwrap();
        loop {
            let rest = self.free_bytes(node).saturating_sub(free_bytes);
            let chunk = usize::try_from(rest.min(1 << 20)).unwrap();
            // The node may have taken the last byte meanwhile.
            if chunk == 0 || filler.write_all(&vec![1; chunk]).is_err() {
                return;
            }
        }
    }

    /// Takes space that has become free since [`SmallDisks::fill`].
    pub fn fill_again(&self, node: usize) {
        let mut filler = File::options().append(true).open(self.dir(node).join(FILLER)).unwrap();
        while filler.write_all(&[1; 4096]).is_ok() {}
    }

    /// Frees the space that [`SmallDisks::fill`] took.
    pub fn free(&self, node: usize) {
        std::fs::remove_file(self.dir(node).join(FILLER)).unwrap();
    }
}

impl Drop for SmallDisks {
    fn drop(&mut self) {
        drop(self.holder.stdin.take());
        let _ = self.holder.wait();
    }
}
