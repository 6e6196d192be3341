using System;
using System.Collections;
using System.Collections.Generic;
using System.Linq;
using System.Reflection;
using ZmqAgents.Serialization;

namespace ZmqAgents.Messages
{
    /// <summary>
    /// Finds where the built-in JSON does not treat a class as it is declared. It only warns, because the manual
    /// documents this format, and stored states have it. Attributes are recognised by name, since the library refers to
    /// no JSON package.
    /// </summary>
    internal static class Losses
    {
        private const string PlainValues = "use strings, numbers, lists or dictionaries";

        /// <summary>The warning, with each member's name and the way out; null if nothing is lost.</summary>
        public static string WarningFor(Type type, List<MemberInfo> members, MessageFields fields)
        {
            if (ProtobufSerializer.InterfaceOf(type) != null)
            {
                return $"{type.Name} is a Protobuf message: add ProtobufSerializer to RuntimeSettings.Serializers";
            }
            if (MessageFields.IsOfFramework(type))
            {
                return fields.IsOpaque ? Warning(type, $"loses its value ({PlainValues})") : null;
            }
            var losses = members.Concat(new[] { type })
                .SelectMany(member => Of(member, fields.All.Find(field => field.Member == member.Name))).ToList();
            return losses.Count == 0 ? null : Warning(type, string.Join("; ", losses));
        }

        private static string Warning(Type type, string losses) => $"{type.Name}: the built-in JSON {losses}. "
            + "For messages, the SystemTextJsonSerializer of ZmqAgents.Hosting avoids this";

        /// <summary><paramref name="field"/> is null if the member is not sent.</summary>
        private static IEnumerable<string> Of(MemberInfo member, MessageField field)
        {
            var attributes = member.CustomAttributes.ToList();
            if (field == null && !(member is Type))
            {
                if (HoldsValue(member) && !attributes.Exists(one => NameOf(one) == "JsonIgnore"))
                {
                    yield return $"skips {member.Name} (give it a public setter, or make it internal)";
                }
                yield break;
            }
            foreach (string loss in attributes.Select(one => Of(one, member, field)).Where(one => one != null))
            {
                yield return loss;
            }
            var opaque = field == null ? null : OpaqueWithin(field.Type);
            if (opaque != null)
            {
                yield return $"loses the {opaque.Name} in {member.Name} ({PlainValues})";
            }
        }

        private static string Of(CustomAttributeData attribute, MemberInfo member, MessageField field)
        {
            string name = NameOf(attribute);
            string given = attribute.ConstructorArguments.Select(one => one.Value as string).FirstOrDefault();
            if (field != null && name == "JsonIgnore")
            {
                return $"sends {member.Name} despite [JsonIgnore] (make it internal)";
            }
            if (field != null && given != null && (name == "JsonPropertyName" || name == "JsonProperty"))
            {
                return given == field.Name || member.IsDefined(typeof(WireNameAttribute)) ? null
                    : $"calls {member.Name} '{field.Name}' despite [{name}] (add [WireName(\"{given}\")])";
            }
            if (field != null && name == "RequiredMember")
            {
                return $"doesn't require {member.Name} (make it a constructor parameter)";
            }
            return name.StartsWith("Json", StringComparison.Ordinal) ? $"disregards [{name}] on {member.Name}" : null;
        }

        /// <summary>Whether it is a field, an auto-property or a collection, rather than a computed value.</summary>
        private static bool HoldsValue(MemberInfo member)
        {
            const BindingFlags Private = BindingFlags.NonPublic | BindingFlags.Instance;
            var type = MessageFields.TypeOf(member);
            var variable =
                member as FieldInfo ?? member.DeclaringType.GetField($"<{member.Name}>k__BackingField", Private);
            return variable != null ? !variable.IsDefined(typeof(NonSerializedAttribute))
                : type != typeof(string) && typeof(IEnumerable).IsAssignableFrom(type);
        }

        /// <summary>The type itself or that of its items, if it is written as <c>{}</c>; else null.</summary>
        private static Type OpaqueWithin(Type type)
        {
            if (type.IsArray)
            {
                return OpaqueWithin(type.GetElementType());
            }
            if (!MessageFields.IsOfFramework(type) || (type.IsAbstract && !type.IsGenericType))
            {
                return null;  // a class of the application has its own warning, and so has an abstract one's instance
            }
            return !type.IsAbstract && Shape.Of(type).Fields?.IsOpaque == true ? type
                : type.GetGenericArguments().Select(OpaqueWithin).FirstOrDefault(one => one != null);
        }

        private static string NameOf(CustomAttributeData attribute) =>
            attribute.AttributeType.Name.Replace("Attribute", "");
    }
}
