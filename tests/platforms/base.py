"""The parts that all platforms share."""

import subprocess

import images
import programs
from cache import missing
from cluster import Cluster


def pause_archive():
    """Returns an archive with only the sandbox image. The tests' other pods run Viaduct's image."""
    module = programs.module("kubernetes")
    path = module.built / "pause"
    with missing(path) as new:
        if new:
            source = module.source() / "build/pause/linux/pause.c"
            subprocess.run(["gcc", "-Os", "-static", "-o", new, source], check=True)
    return images.small({"pause": path}, {images.PAUSE: "pause"})


class Platform(Cluster):
    """A cluster that another installer creates. The machine `control` is its gateway and DNS server."""

    def start_control(self, built):
        """Starts the machine `control` with these programs."""
        (self.folder / "bin").mkdir(parents=True)
        for name, path in built.items():
            self.control.program(name).symlink_to(path)
        self.control.start()

    def stay(self):
        """Lets the machines that have started outlive this process."""
        for machine in (self.control, *self.nodes):
            if machine.first:
                machine.stay()
