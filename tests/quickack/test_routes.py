"""What the commands of pgcm-quickack.service do to the routes of a machine with two interfaces.

`make quickack` runs this in a container without a network.
"""

import re
import subprocess
import time
import unittest
from pathlib import Path

UNIT = Path(__file__).resolve().parents[2] / "config/pgcm-quickack.service"
MACHINE = """
    link add eth0 type veth peer name wire0
    link add eth1 type veth peer name wire1
    link set wire0 up
    link set wire1 up
    link set eth0 up
    link set eth1 up
    address add 10.0.0.11/24 dev eth0
    address add 10.0.1.11/24 dev eth1
    address add fd00::11/64 dev eth0
    address add fd01::11/64 dev eth1
"""
#: The beginnings of the routes of MACHINE that are changed.
USUAL = {
    "10.0.0.0/24",
    "10.0.1.0/24",
    "local 10.0.0.11",
    "local 10.0.1.11",
    "local 127.0.0.0/8",
    "local 127.0.0.1",
    "fd00::/64",
    "fd01::/64",
}
#: Each of these must stay as it is.
DELICATE = """
    route add default via 10.0.0.1
    route append default via 10.0.1.1
    route add 10.1.0.0/16 via 10.0.0.1 metric 5 table 7
    route append 10.1.0.0/16 via 10.0.1.1 metric 5 table 7
    route add 10.2.0.0/16 via 10.0.0.1
    route append blackhole 10.2.0.0/16
    route add 10.3.0.0/16 nexthop via 10.0.0.1 weight 2 nexthop via 10.0.1.1
    route add 10.4.0.0/16 via 10.0.0.1 proto dhcp
    route add 10.5.0.0/16 via 10.0.0.1 proto bird
    route add 10.6.0.0/16 via 10.0.0.1 mtu lock 1400 rto_min 5ms
    route add 10.7.0.0/16 tos 0x10 via 10.0.0.1
    route add 10.8.0.0/16 via inet6 fd00::1
    route add unreachable 10.9.0.0/16
    route add 169.254.0.0/16 dev eth0
    route add 224.0.0.0/4 dev eth0
    route add default via fe80::1 dev eth0 proto ra expires 1800
    route add fd10::/64 via fd00::1 expires 600
    route add fd11::/64 via fd00::1
    route append fd11::/64 via fd01::1
    route add fd12::/64 dev eth0
    route append fd12::/64 dev eth1
    route add fd13::/64 from fd00::/64 via fd00::1
"""


def ip(commands: str) -> None:
    subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)


def routes() -> list[str]:
    """Returns all routes in the kernel's order. Leaves out what changes by itself."""
    shown = "".join(
        subprocess.check_output(
            ["ip", "-oneline", family, "route", "show", "table", "all"], text=True
        )
        for family in ("-4", "-6")
    )
    lines = re.sub(r"expires \d+sec", "expires", shown).replace(" linkdown", "").splitlines()
    return [" ".join(line.split()) for line in lines if " dev wire" not in line]


def wait_for(selector: str, words: str) -> None:
    """Waits until a route has these words. The kernel notices a change of a link a moment later."""
    deadline = time.monotonic() + 60
    while words not in (shown := subprocess.check_output(["ip", *selector.split()], text=True)):
        assert time.monotonic() < deadline, f"no {words} in: {shown}"
        time.sleep(0.05)


def plain(lines: list[str]) -> list[str]:
    return [line.replace(" quickack 1", "") for line in lines]


def quick(lines: list[str]) -> set[str]:
    """Returns the type and the prefix of each route that has quickack."""
    return {re.split(" (?:via|dev) ", line)[0] for line in lines if "quickack 1" in line}


def unit(*settings: str) -> subprocess.CompletedProcess[str]:
    """Runs the commands of these settings of the unit. Returns how the last one ended."""
    text = UNIT.read_text().replace("\\\n", " ")
    commands = re.findall(rf"^(?:{'|'.join(settings)})=(.*)", text, re.MULTILINE)
    script = " && ".join(commands)
    return subprocess.run(script, shell=True, capture_output=True, text=True, check=False)


class Routes(unittest.TestCase):
    maxDiff = None

    def setUp(self) -> None:
        addresses = subprocess.check_output(["ip", "-oneline", "address"], text=True).splitlines()
        others = [line for line in addresses if line.split()[1] != "lo"]
        self.assertEqual(others, [], "this machine has a network: run `make quickack`")
        bare = routes()
        ip(MACHINE)
        self.addCleanup(lambda: self.assertEqual(routes(), bare))
        self.addCleanup(ip, "link delete eth0\nlink delete eth1\n")
        self.addCleanup(unit, "ExecStop", "ExecStopPost")
        for link in ("eth0", "eth1"):
            wait_for(f"-6 route show table local dev {link}", "local fe80::")

    def start(self) -> str:
        started = unit("ExecStart")
        self.assertEqual((started.returncode, started.stderr), (0, ""), started.stdout)
        return started.stdout

    def stop(self) -> None:
        stopped = unit("ExecStop", "ExecStopPost")
        self.assertEqual((stopped.returncode, stopped.stderr), (0, ""), stopped.stdout)

    def changes_only(self, prefixes: set[str]) -> str:
        """Starts and stops the service. Returns what the start printed."""
        before = routes()
        said = self.start()
        during = routes()
        self.assertEqual(plain(during), plain(before))
        self.assertEqual(quick(during) - quick(before), prefixes)
        self.stop()
        self.assertEqual(routes(), before)
        return said

    def test_both_interfaces_keep_all_their_routes(self) -> None:
        self.changes_only(USUAL)

    def test_a_route_that_could_be_damaged_is_left_and_named(self) -> None:
        ip(DELICATE)
        self.addCleanup(ip, "route delete blackhole 10.2.0.0/16\nroute delete 10.9.0.0/16\n")
        said = self.changes_only(USUAL)
        self.assertRegex(said, "not changed.* same prefix.*: default via 10.0.1.1")
        self.assertRegex(said, "not changed.* another program: 10.4.0.0/16")

    def test_a_changed_route_keeps_its_table_its_metric_and_its_options(self) -> None:
        ip("""
            route add 10.1.0.0/16 via 10.0.0.1 metric 5 mtu 1400 initcwnd 20
            route add 10.1.0.0/16 via 10.0.1.1 metric 6 proto static src 10.0.1.11
            route add 10.1.0.0/16 via 10.9.9.9 dev eth1 metric 5 onlink table 7
            route add fd10::/64 via fd00::1 pref high table 7
        """)
        self.changes_only(USUAL | {"10.1.0.0/16", "fd10::/64"})

    def test_what_the_operator_has_set_stays(self) -> None:
        ip("route add 10.1.0.0/16 via 10.0.0.1 quickack 1\n")
        self.changes_only(USUAL)

    def test_a_link_without_a_carrier_makes_no_difference(self) -> None:
        before = routes()
        ip("link set wire0 down\n")
        wait_for("route show dev eth0", "linkdown")
        self.start()
        self.assertEqual(quick(routes()), USUAL)
        ip("link set wire0 up\nlink set wire1 down\n")
        wait_for("route show dev eth1", "linkdown")
        self.stop()
        self.assertEqual(routes(), before)

    def test_routes_that_were_replaced_removed_or_got_a_twin_meanwhile_stay_so(self) -> None:
        ip("".join(f"route add 10.{number}.0.0/16 via 10.0.0.1\n" for number in range(1, 5)))
        self.start()
        ip("""
            route replace 10.1.0.0/16 via 10.0.1.1
            route delete 10.2.0.0/16
            route append 10.3.0.0/16 via 10.0.1.1
            route prepend 10.4.0.0/16 via 10.0.1.1
            route append fd00::/64 dev eth1 metric 256
        """)
        during = routes()
        self.stop()
        self.assertEqual(routes(), plain(during))

    def test_a_link_that_was_down_meanwhile_has_each_route_once(self) -> None:
        def of_ipv4() -> list[str]:
            return [line for line in routes() if ":" not in line]

        before = of_ipv4()
        self.start()
        ip("link set eth0 down\nlink set eth0 up\n")
        self.stop()
        self.assertEqual(of_ipv4(), before)

    def test_an_address_that_is_removed_meanwhile_takes_its_routes_along(self) -> None:
        ip("address add 10.0.0.99/32 dev eth0\n")
        self.start()
        ip("""
            link set eth0 down
            link set eth0 up
            address delete 10.0.0.99/32 dev eth0
            address delete 10.0.1.11/24 dev eth1
            address delete fd01::11/64 dev eth1
        """)
        self.assertNotRegex("\n".join(routes()), r"10\.0\.0\.99|10\.0\.1\.|fd01:")

    def test_a_second_start_does_not_forget_what_the_first_has_changed(self) -> None:
        before = routes()
        self.start()
        self.start()
        self.stop()
        self.assertEqual(routes(), before)

    def test_the_start_fails_if_no_route_to_another_machine_can_be_changed(self) -> None:
        ip("""
            route append 10.0.0.0/24 dev eth1
            route append 10.0.1.0/24 dev eth0
            address delete fd00::11/64 dev eth0
            address delete fd01::11/64 dev eth1
        """)
        before = routes()
        started = unit("ExecStart")
        self.assertEqual(started.returncode, 1, started.stdout)
        self.assertIn("no route to another machine", started.stderr)
        self.assertEqual(unit("ExecStopPost").returncode, 0)
        self.assertEqual(routes(), before)


if __name__ == "__main__":
    unittest.main()
