"""Two halves of one script, on two nodes of a container whose programs are spread."""
import errno, os, resource, socket, subprocess, sys

socket.setdefaulttimeout(50)
resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)


def run(server, client):
    """The server is a generator; the client is given a function that lets it go on to its next `yield`."""
    node = os.readlink('/proc/self/ns/net')
    if os.environ.get('HALF'):
        assert os.environ['HALF'] != node, 'both halves are on one node'
        for value in server():
            print(repr(value), flush=True)
            sys.stdin.readline()
        return
    pipes = dict(stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
    with subprocess.Popen([sys.executable, *sys.argv], env=dict(os.environ, HALF=node), **pipes) as other:
        def step():
            other.stdin.write(b'\n')
            return eval(other.stdout.readline())
        assert other.stdout.readline(), 'the server has failed'
        try: client(step)
        finally: other.kill()


def outcome(call, *arguments):
    try: call(*arguments)
    except OSError as error: return errno.errorcode.get(error.errno, 'timeout')
    return 'ok'


def udp(family=socket.AF_INET):
    return socket.socket(family, socket.SOCK_DGRAM)
