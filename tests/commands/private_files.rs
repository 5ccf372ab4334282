//! Other users of the machine can't read what prefixd creates.

use prefixd_harness::cluster::Cluster;
use prefixd_harness::command_line::{ctl_ok, prefixd};
use prefixd_harness::producer::Producer;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

fn is_shared(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.permissions().mode() & 0o077 != 0)
}

fn children(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_and_existing_files_are_private() {
    let mut cluster = Cluster::new(1, &[]);
    cluster.nodes[0].launcher = ["sh", "-c", r#"umask 000; exec "$0" "$@""#].map(String::from).into();
    cluster.start().await;
    Producer::new(0).report_all(&cluster, 0, 0..3).await;
    let backup = cluster.root().join("backup.pfbk");
    ctl_ok(&cluster, 0, &["backup", backup.to_str().unwrap()]).await;
    let data_dir = cluster.nodes[0].data_dir.clone();
    for path in children(&data_dir).iter().chain([&backup]) {
        assert!(path.exists() && !is_shared(path), "{path:?}");
    }
    let restored = cluster.root().join("services/data");
    let [backup_arg, dir_arg] = [&backup, &restored].map(|path| path.to_str().unwrap());
    prefixd(&["restore", backup_arg, "--data-dir", dir_arg, "--node-name=n0", "--json"]).await.json();
    assert!(!is_shared(&restored));
    assert!(is_shared(restored.parent().unwrap()), "the user of a service can't reach the directory");

    cluster.nodes[0].stop_cleanly().await;
    fs::create_dir(data_dir.join("damaged-1")).unwrap();
    let stored = ["log.frames", "snapshots", "damaged-1"].map(|name| data_dir.join(name));
    for path in &stored {
        fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
    }
    cluster.start().await;
    for path in &stored {
        assert!(!is_shared(path), "{path:?}");
    }
}
