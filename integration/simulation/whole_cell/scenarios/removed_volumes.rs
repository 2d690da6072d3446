//! A restored node obeys only the removals that came after its restore, whatever the clocks say.

use harness::whole_cell::cell::Cell;

use super::{command, pass_seconds, play, simulate, wait_for};

fn has_films(cell: &Cell) -> bool {
    cell.state(2).join("volumes/films").exists()
}

/// Leaves node 2 with a backup of the volume `films`.
fn back_up_films(cell: &mut Cell, clock: &str) {
    play(cell, &format!("join n2 share; clock {clock}; settle"));
    command(cell, 1, "volume create films");
    wait_for("the volume arrives", || has_films(cell));
    play(cell, "back-up n2; settle");
}

fn check_later_restore(cell: &mut Cell, clock: &str) {
    back_up_films(cell, clock);
    play(cell, "stop n2");
    command(cell, 1, "volume remove films --yes");
    play(cell, "restore-backup n2; settle");
    pass_seconds(60);
    assert!(has_films(cell));
    assert!(command(cell, 2, "status --json").contains("volume films was removed"));

    command(cell, 2, "volume remove films --yes");
    wait_for("the confirmed removal", || !has_films(cell));
}

#[test]
fn a_backup_keeps_a_volume_that_a_node_with_a_clock_ahead_has_removed() {
    simulate(|cell| check_later_restore(cell, "n1 ahead"));
}

#[test]
fn a_backup_keeps_a_removed_volume_although_its_own_clock_is_behind() {
    simulate(|cell| check_later_restore(cell, "n2 behind"));
}

#[test]
fn a_restored_node_obeys_a_later_removal_by_a_node_with_a_clock_behind() {
    simulate(|cell| {
        back_up_films(cell, "n1 behind");
        play(cell, "restore-backup n2; settle");
        command(cell, 1, "volume remove films --yes");
        wait_for("the removal", || !has_films(cell));
    });
}
