"""Injects the faults of a plan. Each method that is named after a kind of fault causes it."""

from __future__ import annotations

import math
import re

from tests.simulation.cluster.fleet import RESTART_S
from tests.simulation.cluster.incidents import Harm
from tests.simulation.cluster.plan import HAND_OVER, LENDER_FAULTS, PARTITIONS, RIFTS, STEP_END
from tests.simulation.cluster.store import SLOWDOWN, Outage, Trouble, text_of

REPAIR_S = 5.0  # for idle processes to notice a failover
AIM_S = 2.0  # then an aimed fault strikes without its write
LAG_S = 3.5  # long enough for a reconnection, and too short for a withdrawal
NOTICE_S = 5.0  # until a frozen lender is given up


class Injector:
    def __init__(self, world):
        self._world = world
        self._kernel = world.kernel
        self._network = world.network
        self._fleet = world.fleet
        self._incidents = world.incidents

    def arm(self, fault):
        """Strike now, or at the next write or step of a worker that the fault aims at."""
        if fault.kind in RIFTS:  # it takes aim itself, once its worker has started
            self._inject(fault, _chosen(self._fleet.workers, fault))
            return
        watchers = self._world.on_step_end if fault.aim == STEP_END else self._world.database.on_commit

        def watch(process, transaction=None):
            writer = next((one for one in self._fleet.workers if one.process is process), None)
            if writer is not None and (transaction is None or re.search(fault.aim, text_of(transaction))):
                strike(writer)

        def strike(worker=None):
            if watch in watchers:
                watchers.remove(watch)
                self._inject(fault, worker or _chosen(self._fleet.workers, fault))

        watchers.append(watch)
        if fault.aim is None:
            strike()
        self._kernel.after(AIM_S, strike)

    def _inject(self, fault, worker):
        if fault.kind in LENDER_FAULTS and not self._fleet.lenders:  # shrinking has changed the engine
            return
        self._kernel.note(f"FAULT {fault.kind} of {worker.process.name} for {fault.for_s} s")
        self._world.disturb_for(0 if fault.kind in RIFTS else fault.for_s)
        if fault.kind in PARTITIONS:
            self._incidents.add(Harm.SPLIT, None, fault.for_s)
        getattr(self, fault.kind)(fault, worker)

    # -- processes ---------------------------------------------------------------------------------------------

    def kill(self, fault, worker):
        self._fleet.kill(worker, fault.for_s)

    def kill_all(self, fault, _worker):
        for worker in list(self._fleet.workers):
            self.kill(fault, worker)

    def power_off(self, fault, worker):
        """Unlike after a kill, nobody refuses connections."""
        is_replaced = self._world.plan.settings.new_address and not worker.lender_port
        self._network.partition({worker.machine}, math.inf if is_replaced else fault.for_s)
        for one in self._fleet.lenders if worker.lender_port else [worker]:
            self.kill(fault, one)

    def stop(self, fault, worker):
        self._fleet.stop(worker, fault.for_s)

    def stop_then_kill(self, fault, worker):
        process = worker.process
        self.stop(fault, worker)
        self._kernel.after(fault.for_s / 10, lambda: worker.process is process and self._fleet.kill(worker, 1))

    def freeze(self, fault, worker):
        self._incidents.add(Harm.FROZEN, worker.process, fault.for_s)
        self._network.freeze(worker.process, fault.for_s)
        if worker.lender_port:
            self._incidents.add(Harm.NO_STORE, None, min(fault.for_s, NOTICE_S))
            self._fleet.note_unusable(worker, fault.for_s)

    def block(self, fault, worker):
        self._incidents.add(Harm.BLOCKED, worker.process, fault.for_s)
        worker.process.blocked_until_s = max(worker.process.blocked_until_s, self._kernel.now_s + fault.for_s)

    def starve(self, fault, worker):
        self._incidents.add(Harm.BLOCKED, worker.process, fault.for_s)
        worker.process.starved_until_s = self._kernel.now_s + fault.for_s
        worker.process.starved_iteration_s = _chosen((0.1, 0.7, 2.5), fault)

    def clock_step(self, fault, worker):
        if not worker.lender_port:  # whose clock is the store's
            worker.machine.skew_s += _chosen((100, -100), fault) * fault.for_s

    def scale_up(self, _fault, _worker):
        if not self._has_grown:
            self._fleet.add_worker()

    def deploy(self, fault, _worker):
        if not self._has_grown:
            self._fleet.deploy(list(self._fleet.workers), min(fault.for_s, 2))

    def upgrade(self, fault, worker):
        """A deploy of changed code."""
        if not self._has_grown:
            self._fleet.release = 2
            self.deploy(fault, worker)

    def rollback(self, fault, worker):
        """One or all workers restart with code that lacks a patch. Later, each restarts with the patch again."""
        fleet = self._fleet

        def roll_forward():
            fleet.is_rolling_back = False
            if old := [one for one in fleet.workers if one.process in fleet.rolled_back and one.process.is_alive]:
                fleet.stop(old[0], RESTART_S)
                self._world.disturb_for(2 * RESTART_S)
                self._kernel.after(RESTART_S, roll_forward)

        fleet.is_rolling_back = True
        for one in _chosen(([worker], list(fleet.workers)), fault):
            fleet.stop(one, RESTART_S / 4)
        self._world.disturb_for(fault.for_s + 2 * RESTART_S)
        self._kernel.after(fault.for_s + RESTART_S, roll_forward)

    @property
    def _has_grown(self):
        """Larger clusters would cost more time than they find faults."""
        settings = self._world.plan.settings
        return len(self._fleet.workers) > settings.workers + settings.is_crowded

    @property
    def _has_spare_worker(self):
        return self._world.plan.settings.workers > 1

    # -- the network -------------------------------------------------------------------------------------------

    def isolate(self, fault, worker):
        self._network.partition({worker.machine}, fault.for_s)

    def isolate_for_good(self, _fault, worker):
        if self._has_spare_worker:
            self._incidents.add(Harm.SPLIT, None, math.inf)
            self._network.partition({worker.machine}, math.inf)

    def isolate_client(self, fault, _worker):
        self._network.partition({_chosen(self._fleet.clients, fault).machine}, fault.for_s)

    def split(self, fault, worker):
        """With two clients, each side has one."""
        self._network.partition({worker.machine, self._fleet.clients[-1].machine}, fault.for_s)

    def cut_pair(self, fault, worker):
        self._cut_between(worker.machine, self._other_machine(fault, worker), fault.for_s)

    def rift(self, fault, worker):
        self._world.disturb_for(AIM_S + fault.for_s)
        self._add_worker_beyond_rift(fault, worker, fault.for_s)

    def rift_for_good(self, fault, worker):
        self._add_worker_beyond_rift(fault, worker, math.inf)

    def _add_worker_beyond_rift(self, fault, worker, duration_s):
        """An aimed rift loses the first state that is sent to the new worker, or the response to it."""
        self._fleet.add_worker()
        new = self._fleet.workers[-1].machine
        watchers = self._world.oracle.on_hand_over

        def cut(machine):
            self._kernel.note(f"{machine.name} and {new.name} can't reach each other")
            self._incidents.add(Harm.SPLIT, None, duration_s)
            self._cut_between(machine, new, duration_s)

        def watch(process):
            if watch in watchers and process.machine is not new:
                watchers.remove(watch)
                delay_s = _chosen((0, 0.5, 2), fault) * self._world.plan.settings.network_ms / 1_000
                self._kernel.after(delay_s, cut, process.machine)

        if fault.aim == HAND_OVER:
            watchers.append(watch)
            self._kernel.after(AIM_S, watch, worker.process)
        else:
            cut(worker.machine)

    def _cut_between(self, one, other, duration_s):
        self._network.cut_one_way(one, other, duration_s)
        self._network.cut_one_way(other, one, duration_s)

    def cut_one_way(self, fault, worker):
        self._network.cut_one_way(worker.machine, self._other_machine(fault, worker), fault.for_s)

    def poor_link(self, fault, worker):
        self._incidents.add(Harm.POOR_LINK, worker.machine, fault.for_s)
        self._network.impair(worker.machine, fault.for_s)
        if self._fleet.lenders:
            self._incidents.add(Harm.SLOW_STORE, None if worker.lender_port else worker.machine, fault.for_s)

    def reset(self, _fault, worker):
        self._network.reset(worker.machine)

    def _other_machine(self, fault, worker):
        other = _chosen([one for one in (*self._fleet.workers, *self._fleet.clients) if one is not worker], fault)
        self._kernel.note(f"the other end is {other.process.name}")
        return other.machine

    # -- the store ---------------------------------------------------------------------------------------------

    def store_down(self, fault, _worker):
        self._outage(Trouble.DOWN, None, fault.for_s)

    def store_full(self, fault, _worker):
        self._outage(Trouble.FULL, None, fault.for_s)

    def store_lost(self, fault, worker):
        self._outage(Trouble.DOWN, worker.machine, fault.for_s)

    def store_lost_for_good(self, fault, worker):
        if self._has_spare_worker:
            self._outage(Trouble.DOWN, worker.process, math.inf)

    def store_hangs(self, fault, worker):
        self._outage(Trouble.HUNG, _chosen((None, worker.machine), fault), fault.for_s)

    def store_lags(self, fault, worker):
        """A worker's way to the store stalls briefly, while another process that uses the store is blocked."""
        users = [*self._fleet.workers, *(self._fleet.clients if self._world.plan.settings.client_store else ())]
        if others := [one for one in users if one is not worker]:
            self.block(fault, _chosen(others, fault))
        self._outage(Trouble.HUNG, worker.machine, min(fault.for_s, LAG_S))

    def store_slow(self, fault, worker):
        self._outage(Trouble.SLOW, _chosen((None, worker.machine), fault), fault.for_s)

    def failover(self, fault, _worker):
        """The replica lags for a while, the primary dies, and the replica takes over."""
        database = self._world.database
        down_s = _chosen((0, 0.5, 3, 8), fault)

        def take_over():
            self._kernel.note("the replica takes over")
            self._world.failovers.took_place(database.fail_over())
            self._outage(Trouble.DOWN, None, down_s)

        def lag():
            if database.replica is None:
                database.stop_replica()
                self._kernel.after(fault.for_s / 4, take_over)

        if self._world.plan.settings.engine == "server":
            self._world.disturb_for(fault.for_s / 4 + down_s + REPAIR_S)
            self._kernel.after(0, lag)  # an aimed fault strikes within a request, which a replica gets whole

    def _outage(self, trouble, victim, duration_s):
        if self._fleet.lenders:  # it is their disk's
            victim = None
        self._kernel.note(f"the store is {trouble.name} for {'all' if victim is None else 'that worker'}")
        self._world.database.outages.append(Outage(trouble, victim, self._kernel.now_s + duration_s))
        if trouble is not Trouble.SLOW:
            self._incidents.add(Harm.NO_STORE, victim, duration_s)
            return
        self._incidents.add(Harm.SLOW_STORE, victim, duration_s)
        if (request_s := SLOWDOWN * self._world.database.latency_s) >= 1:  # a heartbeat waits behind several requests
            self._incidents.add(Harm.NO_STORE, victim, duration_s + request_s)

    # -- lenders: an aimed fault strikes between their commit and its response ---------------------------------

    def lender_killed(self, fault, _worker):
        self.kill(fault, self._lender(fault))

    def lender_powered_off(self, fault, _worker):
        self.power_off(fault, self._lender(fault))

    def lender_stopped(self, fault, _worker):
        self.stop(fault, self._lender(fault))

    def lender_reloaded(self, fault, _worker):
        self._fleet.reload(self._lender(fault))

    def lender_frozen(self, fault, _worker):
        self.freeze(fault, self._lender(fault))

    def lender_blocked(self, fault, _worker):
        self.block(fault, self._lender(fault))

    def lender_reset(self, _fault, _worker):
        self._network.reset(self._fleet.box)

    def lender_isolated(self, fault, _worker):
        self._incidents.add(Harm.NO_STORE, None, fault.for_s)  # also of the machines that are added meanwhile
        self._network.partition({self._fleet.box}, fault.for_s)

    def lender_cut_off(self, fault, worker):
        """From one worker."""
        if not worker.lender_port:
            self._cut_between(self._fleet.box, worker.machine, fault.for_s)

    def lender_unheard(self, fault, worker):
        """One worker's requests arrive, but the responses don't."""
        if not worker.lender_port:
            self._network.cut_one_way(self._fleet.box, worker.machine, fault.for_s)

    def _lender(self, fault):
        """Return the lender that has served the latest write, or for a quarter of the faults any."""
        latest = self._world.sessions.latest_lender
        serving = [one for one in self._fleet.lenders if latest in one.process.loops]
        lender = _chosen(serving if serving and fault.target < 9 else self._fleet.lenders, fault)
        self._kernel.note(f"the lender is {lender.process.name}")
        return lender


def _chosen(options, fault):
    return options[fault.target % len(options)]
