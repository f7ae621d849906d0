//! Kills and power loss at every step of a repair and of a deletion.

use super::{power::Bed, *};
use mooncake_client::store::{DELETE_FAILPOINTS, REPAIR_FAILPOINTS};

/// For each failpoint: stages the model, calls `prepare`, crashes a worker process at that point, and calls `check` on
/// the store's root.
fn crash_at_each(
    points: &[&str],
    env: &[(&str, &str)],
    prepare: impl Fn(&Path),
    check: impl Fn(&Path, &str),
) {
    let _alone = alone();
    let truth = truth();
    for name in points {
        for (nth, lose_power) in [(1, false), (1, true), (2, true)] {
            let (bed, point) = (Bed::new(), format!("{name}#{nth}"));
            finish(&bed.root(), &truth);
            prepare(&final_directory(&bed.root()));
            let mut env = [env, &[(ENV_KILL_AT, &point)]].concat();
            env.extend(lose_power.then(|| (ENV_POWER, bed.disk.path().to_str().unwrap())));
            let outcome = follow(spawn(&bed.root(), &env), |_, _| ());
            assert!(
                outcome.killed || nth > 1,
                "{name} is never passed: {:?}",
                outcome.said
            );
            if lose_power {
                bed.disk.power_cycle().unwrap();
            }
            check(&bed.root(), &point);
        }
    }
}

#[test]
fn an_interrupted_repair_leaves_each_file_old_or_repaired() {
    let damaged = |file: usize| {
        let mut bytes = content(file);
        if [0, 3].contains(&file) {
            bytes[BLOCK as usize] ^= 1;
        }
        bytes
    };
    let damage = |directory: &Path| {
        for index in [0, 3] {
            let mut file = fs::File::create(directory.join(FILES[index].0)).unwrap();
            file.write_all(&damaged(index))
                .and_then(|()| file.sync_all())
                .unwrap();
        }
    };
    crash_at_each(REPAIR_FAILPOINTS, &[], damage, |root, point| {
        let mut found = BTreeMap::new();
        walk(&final_directory(root), "", &mut found);
        assert_eq!(found.len(), FILES.len(), "{point}");
        for (index, (path, _)) in FILES.iter().enumerate() {
            assert!(
                [content(index), damaged(index)].contains(&found[*path]),
                "{point}: {path}"
            );
        }
        let staged = matches!(open(root).holdings()[0].state, CopyState::Staged { .. });
        assert_eq!(staged, check_final(root).is_ok(), "{point}");
        assert!(follow(spawn(root, &[]), |_, _| ()).published, "{point}");
        assert_eq!(check_final(root), Ok(true), "{point}");
    });
}

#[test]
fn interrupted_deletion_leaves_the_whole_directory_or_nothing() {
    crash_at_each(
        DELETE_FAILPOINTS,
        &[(ENV_DELETE, "1")],
        |_| (),
        |root, point| {
            let present = check_final(root).unwrap_or_else(|why| panic!("{point}: {why}"));
            let store = open(root);
            assert_eq!(store.holdings().len(), usize::from(present), "{point}");
            store.delete(&model(), Default::default()).unwrap();
            let mut left = BTreeMap::new();
            walk(root, "", &mut left);
            assert_eq!(
                Vec::from_iter(left.keys()),
                [".mooncake/location", ".mooncake/lock", ".mooncake/store"],
                "{point}"
            );
        },
    );
}
