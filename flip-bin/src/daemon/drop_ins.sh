# Usage: OWN_UNIT UNIT...
# Gives these units the drop-in of the daemon that runs as OWN_UNIT, and removes it from all others.
set -eu
umask 022
cd /run/systemd/system
own=$1
shift
wanted=' ' has_changed=

for unit; do
    dir=$(systemctl show --value --property=Id -- "$unit").d
    wanted="$wanted$dir "
    if [ -e "./$dir/$own.conf" ]; then
        # An earlier run may have ended before its reload.
        [ "$(systemctl show --value --property=NeedDaemonReload -- "$unit")" = no ] || has_changed=1
        continue
    fi

    # The order would be a cycle for a unit that starts after flip.
    case " $(systemctl show --value --property=After -- "$unit") " in
        *" $own "* | *" multi-user.target "* | *" graphical.target "*) order= ;;
        *) order="Before=$own" ;;
    esac

    # A mount that is only skipped would satisfy `Requires=`, and that unit would run on the empty folder.
    case $dir in *.mount.d) test=Assert ;; *) test=Condition ;; esac

    mkdir -p "./$dir"
    printf '%s\n' "# Written by flip: only the server that holds this unit may start it." "[Unit]" \
        "${test}PathExists=$PWD/$dir/held-by-flip" "$order" >"./$dir/$own.conf"
    # flip may have started it when no drop-in could be written. Otherwise flip is about to take it over, or removes
    # the marker when a probe finds it stopped.
    ! systemctl --quiet is-active -- "$unit" || touch "./$dir/held-by-flip"
    has_changed=1
done

for file in *.d/"$own.conf"; do
    dir=${file%/*}
    case $wanted in *" $dir "*) continue ;; esac
    [ -e "./$file" ] || continue

    rm -f "./$file" "./$dir/held-by-flip"
    rmdir --ignore-fail-on-non-empty "./$dir"
    has_changed=1
done

[ -z "$has_changed" ] || systemctl daemon-reload
