# In the current folder: keys, an `ssh` that knows the hosts `far` and `shared` (with a ControlMaster), and their server
# on port $1 of the loopback.
set -e
for key in host user; do ssh-keygen -q -t ed25519 -N '' -f $key; done
cat >client <<END
Host shared
    ControlMaster auto
    ControlPath $PWD/master
    ControlPersist 30
Host *
    HostName 127.0.0.1
    Port $1
    IdentityFile $PWD/user
    UserKnownHostsFile $PWD/known
    StrictHostKeyChecking accept-new
    ConnectionAttempts 10
    LogLevel ERROR
END
cat >server <<END
ListenAddress 127.0.0.1:$1
HostKey $PWD/host
AuthorizedKeysFile $PWD/user.pub
SetEnv HOME=$PWD DVS_RUN_DIR=$PWD/run DVS_STATE_DIR=$PWD/state
StrictModes no
PidFile none
LogLevel ERROR
END
printf '#!/bin/sh\nexec %s -F %s/client "$@"\n' "$(command -v ssh)" "$PWD" >ssh
chmod +x ssh
[ "$(id -u)" != 0 ] || mkdir -p /run/sshd
echo
exec /usr/sbin/sshd -D -e -f "$PWD/server"
